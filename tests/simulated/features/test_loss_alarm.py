"""A jump of the held-out loss reaches every peer and every observer through the commit records."""

import asyncio

from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Data
from tests.long import LONG
from tests.simulated.features.observed_swarm import ObservedServer
from tests.simulated.features.scoring import HELD_OUT_CORPUS, keep_reporting_loss
from tests.simulated.swarm_helpers import ROUND_S, finish_and_check, run_more_rounds
from tests.simulation import Simulation, make_charter, with_timed_rounds


@LONG
def test_peers_without_a_trainer_newcomers_and_observers_raise_the_alarm() -> None:
    async def main() -> None:
        sim = Simulation(
            with_timed_rounds(replace(make_charter(1, ceiling_s=10.0), data=Data(corpora=(HELD_OUT_CORPUS,))), ROUND_S)
        )
        await sim.start(0, trains=False)
        for number in (1, 2, 3):
            await sim.start(number)
        await sim.until_round(2)
        scoring = [
            asyncio.create_task(keep_reporting_loss(sim, n, lambda at: 6.0 if 7 <= at < 14 else 3.0)) for n in (1, 2)
        ]
        scoring.append(asyncio.create_task(keep_reporting_loss(sim, 3, lambda at: 90.0)))  # one liar among three
        await sim.until_round(9)
        await sim.start(4, trains=False)
        await run_more_rounds(sim, 2)
        jumped = events.LossJumped(round=7, loss=6.0, good_round=6, good_loss=3.0)
        assert [peer.events_of(events.LossJumped) for peer in sim.peers.values()] == [[jumped]] * 5
        watched = ObservedServer(sim, head=sim.committed(0))
        await watched.door.serve(watched.server.handle)
        assert any("--before 7" in remark for remark in (await watched.look(b"")).remarks)
        await sim.until_round(17)
        assert all(len(peer.events_of(events.LossRecovered)) == 1 for peer in sim.peers.values())
        for task in scoring:
            task.cancel()
        await finish_and_check(sim)

    run_virtual(main())
