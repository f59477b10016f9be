"""Tests that a mean of an impossible length is refused, that its owner is replaced, and that the round continues.

A chunk's *owner* computes its mean, and signs a statement of the mean's length (its root mean square). If that signed
length is outside the limits, it is proof, and a record *bars* the peer from owning chunks for some rounds.

In a timed run, peer 0 is a server that does not train, and the fault begins after round 3 unless a test says otherwise.
"""

import asyncio
import math
from collections.abc import Generator
from contextlib import contextmanager
from unittest.mock import patch

import msgspec
import pytest

from swarm import events
from swarm.chain.committee import barred_owners
from swarm.chain.owner_statements import BARRED_ROUNDS
from swarm.net import wire
from swarm.reduce.guarded_sum import GuardedSum, Merged
from swarm.reduce.inspector import Inspector, Mean
from swarm.round.checking.checks import MeanChecks
from tests.charters import consortium_charter, open_charter
from tests.faulty_owner import OwnerFault
from tests.long import LAB, lab_after
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners, result_lengths
from tests.simulated.swarm_helpers import (
    ROUND_S,
    choose_peer,
    counted_peers,
    finish_and_check,
    id_of,
    in_virtual_time,
    limit_cohorts,
    round_context,
    run_more_rounds,
    start_timed_run,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import REGIONS, Simulation

SERVER_ID = id_of(0)
# The mean of the fake trainers' updates has a length between these two.
MIN_HONEST_LENGTH = 0.005
MAX_HONEST_LENGTH = 0.2


def check_committed_means_are_honest(sim: Simulation, *, on_peer: int, from_round: int) -> None:
    lengths = []
    for round_number in range(from_round, sim.committed(on_peer) + 1):
        lengths += result_lengths(sim, on_peer, round_number)
    assert lengths
    for length in lengths:
        assert MIN_HONEST_LENGTH < length < MAX_HONEST_LENGTH


def barred_after(sim: Simulation, round_number: int, *, on_peer: int = 0) -> dict[str, int]:
    """Return the owners that a round's record bars, each with the number of rounds that remain."""
    return dict(barred_owners(sim.decided(on_peer, round_number).value.service))


@contextmanager
def owners_hide_their_lengths() -> Generator[None]:
    """Make owners sign that each mean is within the limits, whatever its real length."""

    def sign_false_length(inspector: Inspector, mean: Mean, inputs: bytes = b"", arrived: bytes = b"") -> Mean:
        statement = inspector._statement(mean)
        false_statement = msgspec.structs.replace(statement, rms=statement.max_rms, inputs=inputs, arrived=arrived)
        return msgspec.structs.replace(mean, made=wire.seal(inspector.identity, false_statement))

    with patch.object(Inspector, "sign", sign_false_length):
        yield


@pytest.mark.parametrize(
    ("role", "factor"),
    [
        pytest.param("follower", 1000.0, marks=LAB),
        ("leader", 50.0),
        ("follower", 0.0),
        ("follower", math.nan),
        pytest.param("leader", math.inf, marks=LAB),
    ],
)
@in_virtual_time
async def test_a_wrong_result_is_refused_and_its_owner_barred(
    role: str, factor: float, owner_fault: OwnerFault
) -> None:
    sim = await start_timed_run(trainers=3)
    faulty = choose_peer(sim, leads=role == "leader")
    faulty_id = id_of(faulty)

    owner_fault.factors[faulty_id] = factor
    await sim.until_round(5, within_s=2 * ROUND_S + 3)

    # Round 4 loses no update, and needs a second attempt only if its leader is the faulty peer.
    assert owner_fault.struck
    check_committed_means_are_honest(sim, on_peer=0, from_round=4)
    assert counted_peers(sim, 0, round_number=4) == {1, 2, 3}
    assert sim.decided(0, 4).roster.ballot.attempt == (2 if role == "leader" else 1)

    # In round 5, the peer is barred and everybody knows it.
    assert barred_after(sim, 5) == {faulty_id: BARRED_ROUNDS - 1}
    assert count_owned_chunks(sim, faulty) == 0
    for number, peer in sim.peers.items():
        assert refused_owners(sim, number) == {faulty_id}
        assert {event.peer for event in peer.events_of(events.OwnerBarred)} == {faulty_id}
    await finish_and_check(sim)


@in_virtual_time
async def test_a_fault_before_the_scaling_is_found_too() -> None:
    """An owner scales a mean down if it is too long. That must not hide a fault in computing the mean."""
    charter = open_charter(round_s=ROUND_S, ceiling_s=10.0)
    sim = await start_timed_run(trainers=3, charter=charter)
    faulty = 3
    real_merge = GuardedSum.merge

    def merge(guarded_sum: GuardedSum, *, has_statistics: bool) -> Merged:
        merged = real_merge(guarded_sum, has_statistics=has_statistics)
        if guarded_sum._judge is round_context(sim, faulty).aggregator.judge:
            merged.values_n[:] *= 1000
        return merged

    with patch.object(GuardedSum, "merge", merge):
        await run_more_rounds(sim, 1)

    assert refused_owners(sim, 0) == {id_of(faulty)}
    check_committed_means_are_honest(sim, on_peer=0, from_round=4)
    await finish_and_check(sim)


@in_virtual_time
async def test_unproven_volunteers_replace_the_only_proven_owner_in_the_first_round(owner_fault: OwnerFault) -> None:
    """Volunteers normally own chunks only after some rounds, so at first the server is the only owner."""
    owner_fault.factors[SERVER_ID] = 1000.0

    sim = await start_timed_run(trainers=2)

    check_committed_means_are_honest(sim, on_peer=1, from_round=1)
    assert refused_owners(sim, 1) == {SERVER_ID}
    assert SERVER_ID in barred_after(sim, 1, on_peer=1)

    # A newcomer learns of the bar from the records, without seeing a wrong mean itself.
    newcomer = await sim.start(3)
    await wait_until(lambda: newcomer.number in counted_peers(sim, 0))
    assert refused_owners(sim, newcomer.number) == set()
    assert [event.peer for event in newcomer.events_of(events.OwnerBarred)] == [SERVER_ID]
    await finish_and_check(sim)


@in_virtual_time
async def test_faulty_sole_dialable_owner_commits_nothing_and_all_peers_warn(owner_fault: OwnerFault) -> None:
    sim = await start_timed_run(trainers=2, behind_nat={1, 2})

    owner_fault.factors[SERVER_ID] = 1000.0
    await asyncio.sleep(2 * ROUND_S)

    assert sim.committed(0) == 3
    for number in sim.peers:
        assert refused_owners(sim, number) == {SERVER_ID}
        assert has_warned(sim, number, "no other peer can average")

    # The run continues once the fault is gone.
    owner_fault.factors.clear()
    await run_more_rounds(sim, 1)
    check_committed_means_are_honest(sim, on_peer=1, from_round=4)
    await finish_and_check(sim)


@in_virtual_time
async def test_an_owner_that_hides_its_length_is_refused_but_no_record_bars_it(owner_fault: OwnerFault) -> None:
    enough_chunks_for_all = open_charter(round_s=ROUND_S, ceiling_s=10.0, chunk_elements=256)
    sim = await start_timed_run(trainers=3, charter=enough_chunks_for_all)
    (non_voter,) = sim.peers.keys() - voting_peers(sim, 0)

    owner_fault.factors[id_of(non_voter)] = 1000.0
    with owners_hide_their_lengths():
        await run_more_rounds(sim, 2)

    check_committed_means_are_honest(sim, on_peer=0, from_round=4)
    assert refused_owners(sim, 0) == {id_of(non_voter)}
    assert count_owned_chunks(sim, non_voter) == 0
    assert not barred_after(sim, 5)
    await finish_and_check(sim)


@in_virtual_time
async def test_voters_refuse_a_leader_that_proposes_its_own_wrong_result(owner_fault: OwnerFault) -> None:
    sim = await start_timed_run(trainers=3)
    leader = choose_peer(sim, leads=True)
    follower = (leader + 1) % len(sim.peers)
    real_summary = MeanChecks.summary

    async def skip_leaders_own_check(checks, value, roster, results):
        if checks is round_context(sim, leader).means:
            return value.lengths
        return await real_summary(checks, value, roster, results)

    owner_fault.factors[id_of(leader)] = 50.0
    with owners_hide_their_lengths(), patch.object(MeanChecks, "summary", skip_leaders_own_check):
        await run_more_rounds(sim, 1)

    check_committed_means_are_honest(sim, on_peer=follower, from_round=4)
    assert refused_owners(sim, follower) == {id_of(leader)}
    assert any("proposed" in event.reason for event in sim.peers[follower].events_of(events.OwnerRefused))
    await finish_and_check(sim)


@pytest.mark.parametrize(
    ("wrong_means", "groups"),
    lab_after(2, [("sums", "regions"), ("results", "cohorts"), ("sums", "cohorts"), ("results", "regions")]),
)
@in_virtual_time
async def test_a_wrong_mean_blames_no_owner_above_or_below(
    groups: str, wrong_means: str, owner_fault: OwnerFault, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four peers form two groups: two regions, or two cohorts of one region. The groups' sums make the results."""
    limit_cohorts(monkeypatch, 2 if groups == "cohorts" else 64)
    sim = Simulation(consortium_charter(4, round_s=ROUND_S, ceiling_s=10.0, regions=REGIONS, min_contributors=1))
    for number in range(4):
        await sim.start(number, jurisdiction="JP" if groups == "regions" and number % 2 else "DE")
    await sim.until_round(2)
    faulty = choose_peer(sim, leads=False)
    faulty_id = id_of(faulty)

    owner_fault.factors[faulty_id] = 50.0
    owner_fault.spoils = {wrong_means}
    await wait_until(lambda: owner_fault.struck)
    (faulty_round,) = {event.round for event in sim.peers[faulty].events_of(events.OwnerRefused)}
    await sim.until_round(faulty_round + 1, within_s=2 * ROUND_S + 3)

    # Only the faulty peer is blamed.
    for number in sim.peers:
        assert refused_owners(sim, number) == {faulty_id}
    lost_owners = {event.peer for event in swarm_events(sim, events.PeerLost) if event.role == "owner"}
    assert lost_owners <= {faulty_id}
    assert barred_after(sim, faulty_round + 1).keys() == {faulty_id}

    # The round succeeds at its first attempt, unless the faulty peer leads that one.
    first_ballot = round_context(sim, 0).voter_set.ballot(sim.run_info.id, faulty_round, 1)
    if first_ballot.leader != faulty_id:
        assert sim.decided(0, faulty_round).roster.ballot.attempt == 1
    assert max(result_lengths(sim, 0, faulty_round)) < MAX_HONEST_LENGTH
    check_committed_means_are_honest(sim, on_peer=0, from_round=faulty_round + 1)
    await finish_and_check(sim)
