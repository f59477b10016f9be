"""Tests of passports, which admit peers to a run, over months of skipped time.

Volunteers sign and renew their own passports, the server's lasts as long as the run, and bans outlast renewals.
"""

import asyncio
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.passport import RUN_END
from swarm.errors import CharterError, PassportError
from swarm.node.discovery.presence import ANNOUNCE_EVERY_S
from swarm.node.lifecycle.stopping import Stopping
from swarm.node.membership import OVERTIME_S
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import LAST_ROUND
from swarm.round.local_peer import VOLUNTEER_S
from swarm.round.monitoring.polling import receive_documents
from tests.governing import change_charter, make_amendment, make_revocation
from tests.simulated.features.helpers import SHORT_ROUND_S, small_public_charter
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

DAY_S = 86_400
SERVER = 0
ALL_PEERS = range(4)


async def start_run(*, days: int, round_s: float = SHORT_ROUND_S) -> Simulation:
    """Start a server and three volunteers, with the passports that `found` and `join` make."""
    charter = small_public_charter(round_s)
    sim = Simulation(change_charter(charter, run={"expires": CREATED_S + days * DAY_S}))
    await sim.start(SERVER, trains=False, expires_in_s=RUN_END - CREATED_S)
    for number in (1, 2, 3):
        await sim.start(number, dialable=number < 3, expires_in_s=VOLUNTEER_S)
    await sim.until_round(2)
    return sim


def extend_run(sim: Simulation, *, days: int) -> None:
    """Give peer 1 an amendment that lets the run last this many days in all."""
    amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], run={"expires": CREATED_S + days * DAY_S})
    receive_documents(round_context(sim, 1), [amendment])


def current_passport(sim: Simulation, number: int) -> passports.SignedPassport:
    return round_context(sim, number).peer.passport.signed()


def fatal_error(sim: Simulation, number: int) -> BaseException | None:
    """Return the error with which a background task has ended a peer's membership, if any."""
    engine = sim.peers[number].engine
    assert engine is not None
    for task in engine.background_tasks:
        if task.done():
            return task.exception()
    return None


def test_volunteers_and_the_server_lose_no_round_in_a_run_that_is_extended() -> None:
    async def main() -> None:
        # A jump of the clocks outdates all announcements, so a round must leave time for new ones.
        sim = await start_run(days=40, round_s=3 * ANNOUNCE_EVERY_S)
        first_round = sim.committed(SERVER) + 1
        extend_run(sim, days=99)

        # Eighty days pass, ten in the middle of each round.
        for _ in range(8):
            await run_more_rounds(sim, 1)
            await asyncio.sleep(ROUND_S / 4)
            sim.skipped_s += 10 * DAY_S
        await run_more_rounds(sim, 1)

        all_rounds = range(first_round, sim.committed(SERVER) + 1)
        training_rounds = [number for number in all_rounds if not sim.decided(SERVER, number).value.is_empty]
        assert len(training_rounds) >= 8
        assert all(counted_peers(sim, SERVER, round_number) == {1, 2, 3} for round_number in training_rounds)
        # Renewals have not reset anybody's count of the rounds in which it has helped.
        rounds_served = dict(sim.decided(SERVER, training_rounds[-1]).value.service)
        assert min(rounds_served.values()) >= len(training_rounds)
        assert current_passport(sim, SERVER).payload.expires == RUN_END
        for number in ALL_PEERS:
            assert fatal_error(sim, number) is None
            assert not sim.peers[number].events_of(events.FrameRefused)

        # Volunteers announce their renewed passports.
        server = round_context(sim, SERVER).peer
        volunteer_id = sim.peers[3].id
        await wait_until(lambda: volunteer_id in server.announced())
        assert passports.decode(server.announced()[volunteer_id].passport).payload.expires > CREATED_S + 80 * DAY_S
        await finish_and_check(sim)

    run_virtual(main())


def test_volunteer_that_slept_past_its_passports_expiry_counts_in_an_extended_run() -> None:
    async def main() -> None:
        sim = await start_run(days=40)
        sleeper = 3
        awake = (0, 1, 2)
        sim.network.partition([sim.peers[sleeper].id], [sim.peers[number].id for number in awake])
        extend_run(sim, days=99)
        await run_more_rounds(sim, 2, *awake)
        sim.skipped_s += 50 * DAY_S
        await run_more_rounds(sim, 1, *awake)

        sim.network.heal()

        await wait_until(lambda: sleeper in counted_peers(sim, SERVER))
        assert round_context(sim, sleeper).run.rules.epoch == 1  # it has learnt of the amendment
        assert fatal_error(sim, sleeper) is None
        await finish_and_check(sim)

    run_virtual(main())


def test_ban_outlasts_passport_renewals_and_restarts() -> None:
    async def main() -> None:
        sim = await start_run(days=90)

        # Peer 3 does not renew a passport that has been revoked.
        revoked_digest = passports.digest(current_passport(sim, 3))
        passport_ban = make_revocation(sim.run_info.id, sim.peers[3].id, MEMBER_KEYS[:1], passport=revoked_digest)
        for number in ALL_PEERS:
            receive_documents(round_context(sim, number), [passport_ban])
        remaining = (0, 1, 2)
        await run_more_rounds(sim, 2, *remaining)
        sim.skipped_s += 20 * DAY_S
        await run_more_rounds(sim, 1, *remaining)
        assert passports.digest(current_passport(sim, 3)) == revoked_digest

        # The ban of peer 2 covers all passports of its key, even a new one after a restart.
        key_ban = make_revocation(sim.run_info.id, sim.peers[2].id, MEMBER_KEYS[:1])
        receive_documents(round_context(sim, 2), [key_ban])
        await wait_until(lambda: fatal_error(sim, 2))
        assert isinstance(fatal_error(sim, 2), PassportError)
        assert isinstance(fatal_error(sim, 3), PassportError)

        sim.kill(2)
        sim.skipped_s += 20 * DAY_S
        restarted = await sim.start(2)
        with pytest.raises(PassportError, match="revoked"):
            await restarted.task
        await sim.finish()

    run_virtual(main())


async def stop_as_a_node_does(sim: Simulation, number: int, state: Path) -> str:
    """Wait until a peer has to stop, stop it cleanly, and return the reason that its trainer is given."""
    peer = sim.peers[number]
    never = asyncio.Event()
    link = create_autospec(NodeEnd, instance=True)
    link.listen.side_effect = never.wait
    link.has_last_scores = asyncio.Event()
    link.has_last_scores.set()
    daemon_watch = asyncio.create_task(never.wait())

    await Stopping(state, peer.log_event).run_then_stop(never.wait(), peer.engine, link, daemon_watch, ())
    _, reason, _ = link.stop.call_args.args
    return reason


def test_all_peers_stop_when_the_run_expires_and_give_the_reason(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_run(days=40, round_s=100.0)
        stopping = asyncio.create_task(stop_as_a_node_does(sim, 3, tmp_path))

        sim.skipped_s += 40 * DAY_S

        await asyncio.sleep(OVERTIME_S - 1)
        assert not any(fatal_error(sim, number) for number in ALL_PEERS)
        await wait_until(lambda: all(fatal_error(sim, number) for number in ALL_PEERS), every_s=1.0)
        for number in ALL_PEERS:
            assert isinstance(fatal_error(sim, number), CharterError)
            assert "ended on 2025-07-25, when its days" in str(fatal_error(sim, number))
        assert await stopping == LAST_ROUND, "a trainer scores its last base only for this reason"
        await sim.finish()

    run_virtual(main())
