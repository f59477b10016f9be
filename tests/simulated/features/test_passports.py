"""Passports in a run of months: volunteers renew their own, the server's lasts the run, and bans outlast renewals."""

import asyncio

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.passport import RUN_END
from swarm.errors import CharterError, PassportError
from swarm.node.membership import OVERTIME_S
from swarm.round.local_peer import VOLUNTEER_S
from swarm.round.polling import receive_documents
from tests.governing import change_charter, make_amendment, make_revocation
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, with_timed_rounds

DAY_S = 86_400


async def run_of(days: int, round_s: float = ROUND_S) -> Simulation:
    """A server and three volunteers, with the passports that `found` and `join` make."""
    charter = with_timed_rounds(make_charter(1, ceiling_s=10.0), round_s)
    sim = Simulation(change_charter(charter, run={"expires": CREATED_S + days * DAY_S}))
    await sim.start(0, trains=False, expires_in_s=passports.RUN_END - CREATED_S)
    for number in (1, 2, 3):
        await sim.start(number, dialable=number < 3, expires_in_s=VOLUNTEER_S)
    await sim.until_round(2)
    return sim


def ended(sim: Simulation, number: int) -> BaseException | None:
    engine = sim.peers[number].engine
    assert engine is not None
    return next((task.exception() for task in engine.background_tasks if task.done()), None)


def test_volunteers_and_the_server_lose_no_round_in_a_run_that_is_extended() -> None:
    async def main() -> None:
        sim = await run_of(40)
        first = sim.committed(0) + 1
        receive_documents(
            round_context(sim, 1),
            [make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], run={"expires": CREATED_S + 99 * DAY_S})],
        )
        for _ in range(8):
            await run_more_rounds(sim, 1)
            await asyncio.sleep(ROUND_S / 4)
            sim.skipped_s += 10 * DAY_S
        await run_more_rounds(sim, 1)
        rounds = [n for n in range(first, sim.committed(0) + 1) if not sim.decided(0, n).value.is_empty]
        assert len(rounds) >= 8
        assert all(counted_peers(sim, 0, number) == {1, 2, 3} for number in rounds)
        assert min(served for _, served in sim.decided(0, rounds[-1]).value.service) >= len(rounds)
        assert round_context(sim, 0).peer.passport.signed().payload.expires == RUN_END
        assert not any(ended(sim, number) or sim.peers[number].events_of(events.FrameRefused) for number in range(4))
        await wait_until(lambda: sim.peers[3].id in round_context(sim, 0).peer.announced())
        announced = passports.decode(round_context(sim, 0).peer.announced()[sim.peers[3].id].passport).payload
        assert announced.expires > CREATED_S + 80 * DAY_S
        await finish_and_check(sim)

    run_virtual(main())


def test_volunteer_that_slept_past_its_passports_expiry_counts_in_an_extended_run() -> None:
    async def main() -> None:
        sim = await run_of(40)
        sim.network.partition([sim.peers[3].id], [sim.peers[number].id for number in range(3)])
        receive_documents(
            round_context(sim, 1),
            [make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], run={"expires": CREATED_S + 99 * DAY_S})],
        )
        await run_more_rounds(sim, 2, 0, 1, 2)
        sim.skipped_s += 50 * DAY_S
        await run_more_rounds(sim, 1, 0, 1, 2)
        sim.network.heal()
        await wait_until(lambda: 3 in counted_peers(sim, 0))
        assert round_context(sim, 3).run.rules.epoch == 1
        assert ended(sim, 3) is None
        await finish_and_check(sim)

    run_virtual(main())


def test_ban_outlasts_passport_renewals_and_restarts() -> None:
    async def main() -> None:
        sim = await run_of(90)
        keys = [sim.peers[number].id for number in (2, 3)]
        of_passport = passports.digest(round_context(sim, 3).peer.passport.signed())
        bans = [
            make_revocation(sim.run_info.id, keys[0], MEMBER_KEYS[:1]),
            make_revocation(sim.run_info.id, keys[1], MEMBER_KEYS[:1], passport=of_passport),
        ]
        for number in range(4):
            receive_documents(round_context(sim, number), bans[1:])
        await run_more_rounds(sim, 2, 0, 1, 2)
        sim.skipped_s += 20 * DAY_S
        await run_more_rounds(sim, 1, 0, 1, 2)
        assert passports.digest(round_context(sim, 3).peer.passport.signed()) == of_passport
        receive_documents(round_context(sim, 2), bans[:1])
        await wait_until(lambda: ended(sim, 2))
        assert all(isinstance(ended(sim, number), PassportError) for number in (2, 3))
        sim.kill(2)
        sim.skipped_s += 20 * DAY_S
        await sim.start(2)
        await wait_until(lambda: ended(sim, 2))
        assert "revoked" in str(ended(sim, 2))
        await sim.finish()

    run_virtual(main())


def test_all_peers_stop_when_the_run_expires_and_give_the_reason() -> None:
    async def main() -> None:
        sim = await run_of(40, 100.0)
        sim.skipped_s += 40 * DAY_S
        await asyncio.sleep(OVERTIME_S - 1)
        assert not any(ended(sim, number) for number in range(4))
        await wait_until(lambda: all(ended(sim, number) for number in range(4)), 1.0)
        for error in (ended(sim, number) for number in range(4)):
            assert isinstance(error, CharterError)
            assert "ended on 2025-07-25, when its days" in str(error)
        await sim.finish()

    run_virtual(main())
