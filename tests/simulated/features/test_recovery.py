"""Tests that a founder can recover a run with timed rounds, and that every peer ends on one chain."""

import asyncio
from collections.abc import Collection

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.position import stored_position, walk_stored_chain
from swarm.chain.restarts import ballot_term
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.restart import Restart
from swarm.compat.charters import min_release
from swarm.errors import NetworkError, StateError
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node import lost_votes
from swarm.node.discovery.network import request_only_transport
from swarm.observer.recovery import Recovery, RecoveryPlan
from swarm.sovereignty.ledger import Ledger
from tests.long import LAB
from tests.simulated.chaos import invariants
from tests.simulated.chaos.disk import Disk
from tests.simulated.steering import make_entrance, sign_as_founder
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import CREATED_S, Simulation, make_charter, peer_identity, with_timed_rounds

VISITOR = peer_identity(99)


def naming(sim: Simulation, number: int, term: int = 1) -> Restart:
    """A restart from a peer's head, on which that peer votes."""
    head = round_context(sim, number).head
    voting_peers = [("", sim.peers[number].id)]
    return restarts.new_restart(
        sim.charter,
        term=term,
        round_number=head.round,
        record=head.record_digest.hex(),
        voting_peers=voting_peers,
        witnesses=(),
    )


async def recover(sim: Simulation, through: int, *, anyway: bool = False) -> RecoveryPlan:
    passport = passports.volunteer(VISITOR, sim.charter, "DE", CREATED_S + 10**7, CREATED_S)
    door = request_only_transport(
        sim.network.transport(VISITOR.peer_id), Ledger(None, lambda: 0.0), min_release(sim.charter)
    )
    caller = Caller(door, wire.Hello(sim.run_info.id, passports.encode(passport)))
    recovery = Recovery(make_entrance(sim, caller, through), lambda text: None)
    try:
        plan = await recovery.plan(anyway=anyway)
        assert set(plan.restart.peers) <= set(await recovery.deliver(sign_as_founder(sim, plan.restart)))
        return plan
    finally:
        sim.network.kill(VISITOR.peer_id)


def part(sim: Simulation, *sides: Collection[int]) -> None:
    """The founder reaches the first side."""
    first, *others = ([sim.peers[number].id for number in side] for side in sides)
    sim.network.partition([*first, VISITOR.peer_id], *others)


async def end_on_one_chain(sim: Simulation, winner: Restart) -> None:
    term = ballot_term(sim.run_info, winner)
    trainers = {n for n, peer in sim.peers.items() if peer.trains}
    await wait_until(lambda: all(round_context(sim, number).voter_set.term == term for number in sim.peers))
    await run_more_rounds(sim, 1)
    await wait_until(lambda: counted_peers(sim, 0) == trainers)
    await sim.finish()
    invariants.check_bugs(sim)
    invariants.check_replay(sim, invariants.check_records(sim))


def test_a_lost_majority_is_recovered_and_a_living_one_is_left_alone() -> None:
    async def main() -> None:
        sim = await start_timed_run(4)
        _, second, third = sorted(voting_peers(sim, 0))
        with pytest.raises(StateError, match="3 of 3 voters answer"):
            await recover(sim, third)
        sim.kill(0)
        sim.kill(second)
        await asyncio.sleep(2 * ROUND_S)
        last_committed = sim.committed(third)
        plan = await recover(sim, third)
        assert (plan.restart.term, plan.restart.round, plan.lost_rounds) == (1, last_committed, 0)
        assert set(plan.lost_voters) == {sim.peers[0].id, sim.peers[second].id}
        await run_more_rounds(sim, 3)
        assert voting_peers(sim, third) == {1, 2, 3, 4} - {second}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_record_whose_state_is_gone_is_given_up() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=2)
        sim.kill(2)
        last_committed = sim.committed(2)
        await sim.until_round(last_committed + 1, 0)
        sim.kill(0)
        sim.kill(1)
        await sim.peers[2].store.save_record(last_committed + 1, sim.decided(0, last_committed + 1).record)
        await sim.start(2)
        await asyncio.sleep(3 * ROUND_S)
        plan = await recover(sim, 2)
        assert (plan.restart.round, plan.lost_rounds) == (last_committed, 1)
        await sim.until_round(last_committed + 2, 2)
        assert sim.decided(2, last_committed + 1).digest != sim.decided(0, last_committed + 1).digest
        await sim.finish()
        invariants.check_bugs(sim)

    run_virtual(main())


def test_restart_from_an_unavailable_record_blocks_the_run_until_the_next_restart() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=1)
        last_committed = sim.committed(0)
        round_context(sim, 0).replica.receive_restarts(
            (sign_as_founder(sim, replace(naming(sim, 0), round=9, record="a" * 64)),)
        )
        await asyncio.sleep(3 * ROUND_S)
        assert sim.committed(0) == last_committed
        assert (await recover(sim, 0)).restart.term == 2
        await run_more_rounds(sim, 2)
        await finish_and_check(sim)

    run_virtual(main())


def test_recovery_fails_if_only_peers_behind_nat_remain() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, behind_nat=[1], rounds=1)
        sim.kill(0)
        with pytest.raises(NetworkError, match="open port"):
            await recover(sim, 1)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize(("lost_rounds", "terms"), [(12, 1), (1, 2), pytest.param(70, 2, marks=LAB)])
def test_lost_voters_that_return_give_up_their_later_records(lost_rounds: int, terms: int) -> None:
    async def main() -> None:
        sim = await start_timed_run(2)
        part(sim, [2], [0, 1])
        await run_more_rounds(sim, lost_rounds, 0, 1)
        sim.kill(0)
        sim.kill(1)
        restart = (await recover(sim, 2)).restart
        await sim.until_round(restart.round + 3, 2)
        if terms == 2:  # it names a record that the lost voters have never seen
            restart = naming(sim, 2, term=2)
            round_context(sim, 2).replica.receive_restarts((sign_as_founder(sim, restart),))
        sim.network.heal()
        returned = [await sim.start(0, trains=False), await sim.start(1)]
        await wait_until(lambda: all(peer.events_of(events.ChainSwitched) for peer in returned))
        assert all(peer.events_of(events.ChainSwitched)[0].rounds_lost >= lost_rounds for peer in returned)
        await end_on_one_chain(sim, restart)

    run_virtual(main())


@pytest.mark.parametrize("later_wins", [True, pytest.param(False, marks=LAB)])
def test_of_two_restarts_of_one_term_all_follow_the_same(later_wins: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(2)
        part(sim, [2], [0, 1])
        early = naming(sim, 2)
        await run_more_rounds(sim, 1, 0, 1)
        while (ballot_term(sim.run_info, naming(sim, 0)) > ballot_term(sim.run_info, early)) != later_wins:
            await run_more_rounds(sim, 1, 0, 1)  # another record gives another digest
        later = naming(sim, 0)
        round_context(sim, 2).replica.receive_restarts((sign_as_founder(sim, early),))
        round_context(sim, 0).replica.receive_restarts((sign_as_founder(sim, later),))
        await asyncio.sleep((sim.run_info.kept_rounds + 4) * ROUND_S)
        assert min(sim.committed(2) - early.round, sim.committed(0) - later.round) > sim.run_info.kept_rounds
        sim.network.heal()
        await end_on_one_chain(sim, later if later_wins else early)

    run_virtual(main())


@pytest.mark.parametrize(("kind", "most"), [("committee", 1), ("majority", 6)])
def test_position_long_after_a_restart_is_read_from_few_records(kind: str, most: int) -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1), 2.0, kind=kind))
        store = (await sim.start(0)).store
        read = list[int]()
        for term in (1, 2):
            await run_more_rounds(sim, 2)
            round_context(sim, 0).replica.receive_restarts((sign_as_founder(sim, naming(sim, 0, term)),))
        await sim.until_round(24)
        await finish_and_check(sim)
        for position, _ in walk_stored_chain(sim.run_info, store.load_record):
            read.clear()
            assert (
                stored_position(sim.run_info, lambda at: read.append(at) or store.load_record(at), position.round)
                == position
            )
            assert len(read) <= most

    run_virtual(main())


def test_a_sole_voter_that_has_lost_its_disk_signs_no_round_twice() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=2)
        sim.kill(1)
        await sim.start(2, dialable=False)
        await run_more_rounds(sim, 2)
        for number in (0, 2):
            sim.kill(number)
        sim.peers[0].disk, behind = Disk(), sim.committed(1)
        await lost_votes.suspend(sim.peers[0].store)
        await sim.start(1)
        await asyncio.sleep(ROUND_S)
        await sim.start(0, trains=False)
        await asyncio.sleep(3 * ROUND_S)
        assert sim.committed(0) == behind
        assert any("has lost its votes" in note.text for note in sim.peers[0].events_of(events.Note))
        plan = await recover(sim, 0, anyway=True)
        await sim.start(2, dialable=False)
        await wait_until(lambda: sim.committed(2))
        await end_on_one_chain(sim, plan.restart)

    run_virtual(main())
