"""Tests that a founder can recover a run that has lost its quorum, and that every peer then ends on one chain.

The founder signs a restart, which names a record and the peers that vote after it. Each restart begins a new term, and
the highest term wins. Peer 0 is the run's server, and a committee of up to three peers votes.
"""

import asyncio
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.position import stored_position, walk_stored_chain
from swarm.chain.restarts import ballot_term
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter
from swarm.charter.restart import Restart
from swarm.compat.charters import min_release
from swarm.errors import NetworkError, StateError
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node import lost_votes
from swarm.node.discovery.network import request_only_transport
from swarm.observer.recovery import Recovery, RecoveryPlan
from swarm.sovereignty.ledger import Ledger
from tests.charters import consortium_charter, open_charter
from tests.long import LAB
from tests.simulated.chaos import invariants
from tests.simulated.chaos.disk import Disk
from tests.simulated.features.helpers import ONE_CHUNK, SHORT_ROUND_S, start_small_run
from tests.simulated.steering import make_entrance, sign_as_founder
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    voting_peers,
    wait_until,
)
from tests.simulation import CREATED_S, Simulation, peer_identity

FOUNDERS_CLIENT = peer_identity(99)


def restart_from_head_of(sim: Simulation, number: int, term: int = 1) -> Restart:
    """Return a restart from a peer's head, after which that peer votes alone."""
    head = round_context(sim, number).head
    return restarts.new_restart(
        sim.charter,
        term=term,
        round_number=head.round,
        record=head.record_digest.hex(),
        voting_peers=[("", sim.peers[number].id)],
        witnesses=(),
    )


def give_restart(sim: Simulation, number: int, restart: Restart) -> None:
    round_context(sim, number).replica.receive_restarts((sign_as_founder(sim, restart),))


async def recover(sim: Simulation, *, through: int, anyway: bool = False) -> RecoveryPlan:
    """Plan and deliver a restart as `tapestry run recover` does, with an invite to the peer `through`."""
    passport = passports.volunteer(FOUNDERS_CLIENT, sim.charter, "DE", CREATED_S + 10**7, CREATED_S)
    ledger = Ledger(path=None, clock=lambda: 0.0)
    transport = request_only_transport(sim.network.transport(FOUNDERS_CLIENT.peer_id), ledger, min_release(sim.charter))
    caller = Caller(transport, wire.Hello(sim.run_info.id, passports.encode(passport)))
    recovery = Recovery(await make_entrance(sim, caller, through), report=lambda text: None)
    try:
        plan = await recovery.plan(anyway=anyway)
        confirming_peers = await recovery.deliver(sign_as_founder(sim, plan.restart))
        assert set(plan.restart.peers) <= set(confirming_peers)
        return plan
    finally:
        sim.network.kill(FOUNDERS_CLIENT.peer_id)


def cut_off_peer_2_with_the_founder(sim: Simulation) -> None:
    sim.network.partition([sim.peers[2].id, FOUNDERS_CLIENT.peer_id], [sim.peers[0].id, sim.peers[1].id])


async def assert_all_end_on_chain_of(sim: Simulation, restart: Restart) -> None:
    term = ballot_term(sim.run_info, restart)
    trainers = {number for number, peer in sim.peers.items() if peer.trains}
    await wait_until(lambda: all(round_context(sim, number).voter_set.term == term for number in sim.peers))
    await run_more_rounds(sim, 1)
    await wait_until(lambda: counted_peers(sim, 0) == trainers)

    await sim.finish()
    invariants.check_bugs(sim)
    invariants.check_replay(sim, invariants.check_records(sim))


def test_a_lost_majority_is_recovered_and_a_living_one_is_left_alone() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=4)
        server, lost_voter, survivor = sorted(voting_peers(sim, 0))
        with pytest.raises(StateError, match="3 of 3 voters answer"):
            await recover(sim, through=survivor)

        sim.kill(server)
        sim.kill(lost_voter)
        await asyncio.sleep(2 * ROUND_S)
        last_round = sim.committed(survivor)
        plan = await recover(sim, through=survivor)

        assert plan.restart.term == 1
        assert plan.restart.round == last_round
        assert plan.lost_rounds == 0
        assert set(plan.lost_voters) == {sim.peers[server].id, sim.peers[lost_voter].id}
        await run_more_rounds(sim, 3)
        assert voting_peers(sim, survivor) == {1, 2, 3, 4} - {lost_voter}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_record_whose_state_is_gone_is_given_up() -> None:
    async def main() -> None:
        # The only survivor has the record of a round, but not its results.
        sim = await start_small_run(trainers=2, rounds=2)
        sim.kill(2)
        lost_round = sim.committed(2) + 1
        await sim.until_round(lost_round, 0)
        sim.kill(0)
        sim.kill(1)
        await sim.peers[2].store.save_record(lost_round, sim.decided(0, lost_round).record)
        await sim.start(2)
        await asyncio.sleep(3 * ROUND_S)

        plan = await recover(sim, through=2)

        assert plan.restart.round == lost_round - 1
        assert plan.lost_rounds == 1
        await sim.until_round(lost_round + 1, 2)
        assert sim.decided(2, lost_round).digest != sim.decided(0, lost_round).digest
        await sim.finish()
        invariants.check_bugs(sim)

    run_virtual(main())


def test_restart_from_an_unavailable_record_blocks_the_run_until_the_next_restart() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=1, rounds=1)
        last_round = sim.committed(0)

        give_restart(sim, 0, replace(restart_from_head_of(sim, 0), round=9, record="a" * 64))
        await asyncio.sleep(3 * ROUND_S)
        assert sim.committed(0) == last_round

        plan = await recover(sim, through=0)
        assert plan.restart.term == 2
        await run_more_rounds(sim, 2)
        await finish_and_check(sim)

    run_virtual(main())


def test_recovery_fails_if_only_peers_behind_nat_remain() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=1, behind_nat=[1], rounds=1)
        sim.kill(0)

        with pytest.raises(NetworkError, match="open port"):
            await recover(sim, through=1)

        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize(("lost_rounds", "restart_count"), [(12, 1), (1, 2), pytest.param(70, 2, marks=LAB)])
def test_lost_voters_that_return_give_up_their_later_records(lost_rounds: int, restart_count: int) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2)
        cut_off_peer_2_with_the_founder(sim)
        await run_more_rounds(sim, lost_rounds, 0, 1)
        sim.kill(0)
        sim.kill(1)
        restart = (await recover(sim, through=2)).restart
        await sim.until_round(restart.round + 3, 2)
        if restart_count == 2:  # the second names a record that the lost voters have never seen
            restart = restart_from_head_of(sim, 2, term=2)
            give_restart(sim, 2, restart)

        sim.network.heal()
        returned = [await sim.start(0, trains=False), await sim.start(1)]

        await wait_until(lambda: all(peer.events_of(events.ChainSwitched) for peer in returned))
        assert all(peer.events_of(events.ChainSwitched)[0].rounds_lost >= lost_rounds for peer in returned)
        await assert_all_end_on_chain_of(sim, restart)

    run_virtual(main())


@pytest.mark.parametrize("later_wins", [True, pytest.param(False, marks=LAB)])
def test_of_two_restarts_of_one_term_all_follow_the_same(later_wins: bool) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2)
        run = sim.run_info
        cut_off_peer_2_with_the_founder(sim)
        earlier = restart_from_head_of(sim, 2)
        # Two restarts of one term are ranked by their digests. Try further rounds until the ranking suits this case.
        await run_more_rounds(sim, 1, 0, 1)
        while (ballot_term(run, restart_from_head_of(sim, 0)) > ballot_term(run, earlier)) != later_wins:
            await run_more_rounds(sim, 1, 0, 1)
        later = restart_from_head_of(sim, 0)

        # Both sides continue for more rounds than peers keep results for.
        give_restart(sim, 2, earlier)
        give_restart(sim, 0, later)
        await sim.until_round(earlier.round + run.kept_rounds + 2, 2, within_s=(run.kept_rounds + 4) * ROUND_S)
        await sim.until_round(later.round + run.kept_rounds + 2, 0, within_s=ROUND_S)

        sim.network.heal()
        await assert_all_end_on_chain_of(sim, later if later_wins else earlier)

    run_virtual(main())


@pytest.mark.parametrize(("make_charter", "max_reads"), [(open_charter, 1), (consortium_charter, 6)])
def test_position_long_after_a_restart_is_read_from_few_records(
    make_charter: Callable[..., Charter], max_reads: int
) -> None:
    """A position is what a peer knows after a record, including the voters and their term."""

    async def main() -> None:
        sim = Simulation(make_charter(genesis=1, round_s=SHORT_ROUND_S, elements=ONE_CHUNK))
        store = (await sim.start(0)).store
        for term in (1, 2):
            await run_more_rounds(sim, 2)
            give_restart(sim, 0, restart_from_head_of(sim, 0, term))
        await sim.until_round(24)
        await finish_and_check(sim)

        for position, _ in walk_stored_chain(sim.run_info, store.load_record):
            load_record = Mock(wraps=store.load_record)
            assert stored_position(sim.run_info, load_record, position.round) == position
            assert load_record.call_count <= max_reads

    run_virtual(main())


def test_a_sole_voter_that_has_lost_its_disk_signs_no_round_twice() -> None:
    async def main() -> None:
        # The server, which votes alone, commits two rounds that only peer 2 sees.
        sim = await start_small_run(trainers=1, rounds=2)
        server = sim.peers[0]
        sim.kill(1)
        await sim.start(2, dialable=False)
        await run_more_rounds(sim, 2)
        sim.kill(0)
        sim.kill(2)

        # With a new disk, it catches up from peer 1, which lacks those rounds. It must not vote on them again.
        outdated_round = sim.committed(1)
        server.disk = Disk()
        await lost_votes.suspend(server.store)
        await sim.start(1)
        await asyncio.sleep(ROUND_S)
        await sim.start(0, trains=False)
        await asyncio.sleep(3 * ROUND_S)
        assert sim.committed(0) == outdated_round
        assert any("has lost its votes" in note.text for note in server.events_of(events.Note))

        plan = await recover(sim, through=0, anyway=True)
        await sim.start(2, dialable=False)
        await wait_until(lambda: sim.committed(2))
        await assert_all_end_on_chain_of(sim, plan.restart)

    run_virtual(main())
