"""Tests that a jump of the held-out loss reaches every peer and every observer through the commit records."""

import asyncio

from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Data
from tests.long import LONG
from tests.simulated.features.helpers import (
    HELD_OUT_CORPUS,
    keep_reporting_loss,
    small_public_charter,
)
from tests.simulated.features.observed_swarm import ObservedServer
from tests.simulated.swarm_helpers import finish_and_check, run_more_rounds, start_timed_run


def true_loss(round_number: int) -> float:
    return 6.0 if 7 <= round_number < 14 else 3.0


@LONG
def test_peers_without_a_trainer_newcomers_and_observers_raise_the_alarm() -> None:
    async def main() -> None:
        charter = replace(small_public_charter(), data=Data(corpora=(HELD_OUT_CORPUS,)))
        sim = await start_timed_run(trainers=3, rounds=2, charter=charter)
        reporters = [
            asyncio.create_task(keep_reporting_loss(sim, 1, true_loss)),
            asyncio.create_task(keep_reporting_loss(sim, 2, true_loss)),
            asyncio.create_task(keep_reporting_loss(sim, 3, lambda _: 90.0)),  # one liar among three
        ]

        # Even a peer that joins after the jump reports it.
        await sim.until_round(9)
        await sim.start(4, trains=False)
        await run_more_rounds(sim, 2)
        for peer in sim.peers.values():
            assert peer.events_of(events.LossJumped) == [
                events.LossJumped(round=7, loss=6.0, good_round=6, good_loss=3.0)
            ]

        # An observer is shown the option with which to roll back.
        server = ObservedServer(sim, head=sim.committed(0))
        await server.listen()
        dashboard = await server.observe(passport=b"")
        assert any("--before 7" in remark for remark in dashboard.remarks)

        await sim.until_round(17)
        assert all(len(peer.events_of(events.LossRecovered)) == 1 for peer in sim.peers.values())

        for reporter in reporters:
            reporter.cancel()
        await finish_and_check(sim)

    run_virtual(main())
