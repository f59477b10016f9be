"""The rules of Paxos that a leader must keep, each tested directly.

A leader tries to decide a round's *value* under one *ballot*. A value is *decided* once a quorum has voted for it, even
if the leader dies before anybody learns of that. A *witness* is a voter that holds no model.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from swarm.chain.records import Record
from swarm.chain.voter_set import VoterSet
from swarm.net import wire
from swarm.round.attempts import follow
from swarm.round.attempts.lead import Leader
from swarm.round.attempts.shared_steps import Candidate
from swarm.round.context import Context
from swarm.round.votes import vote_collection
from swarm.round.votes.acceptor import Acceptor
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import in_virtual_time
from tests.simulation import Simulation, peer_identity

WITNESS = 9
LONG_WAIT_S = 120.0
"""Enough virtual time for several attempts."""


def ballot_of(sim: Simulation, attempt: int) -> wire.Ballot:
    """Return the ballot of an attempt at round 1."""
    return VoterSet.genesis(sim.run_info).ballot(sim.run_info.id, 1, attempt)


def leader_of(sim: Simulation, attempt: int) -> int:
    """Return the number of the peer that leads an attempt at round 1."""
    return sim.charter.genesis.peers.index(ballot_of(sim, attempt).leader)


async def start_voters(sim: Simulation) -> None:
    for number in range(len(sim.charter.genesis.peers)):
        await sim.start(number)


def is_acceptor_of(sim: Simulation, number: int, acceptor: Acceptor) -> bool:
    peer = sim.peers.get(number)
    return peer is not None and acceptor._store is peer.mount


def refuse_first_attempt(sim: Simulation, number: int, method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make one peer's acceptor refuse to `promise` or `accept` the first ballot, as it would after a later promise."""
    real_method = getattr(Acceptor, method)

    async def refuse(acceptor: Acceptor, round_number: int, ballot: wire.Ballot, *value: bytes) -> bool:
        if is_acceptor_of(sim, number, acceptor) and (round_number, ballot) == (1, ballot_of(sim, 1)):
            return False
        return await real_method(acceptor, round_number, ballot, *value)

    monkeypatch.setattr(Acceptor, method, refuse)


def hold_first_commit(monkeypatch: pytest.MonkeyPatch) -> asyncio.Future[Candidate]:
    """Stop the first leader that has a quorum of votes before it tells anybody. The future gets its decided value."""
    decided: asyncio.Future[Candidate] = asyncio.get_running_loop().create_future()
    real_commit = Leader.commit

    async def commit(leader: Leader) -> object:
        if not decided.done():
            decided.set_result(leader._candidate)
            await asyncio.Event().wait()
        return await real_commit(leader)

    monkeypatch.setattr(Leader, "commit", commit)
    return decided


def committed_attempt(sim: Simulation, number: int) -> int:
    """Return the attempt whose votes certify a peer's record of round 1."""
    record = wire.decode(sim.decided(number, 1).record, Record)
    first_vote = wire.unseal(record.votes[0], wire.Vote)
    return first_vote.ballot.attempt


@pytest.mark.parametrize("refused", ["promise", "accept"])
@in_virtual_time
async def test_leader_gives_up_an_attempt_that_its_own_acceptor_refuses(
    refused: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = Simulation(consortium_charter(3), seed=1)
    leader = leader_of(sim, attempt=1)
    refuse_first_attempt(sim, leader, refused, monkeypatch)
    ballots_with_a_quorum: list[wire.Ballot] = []
    real_commit = Leader.commit

    async def commit(committing: Leader) -> object:
        ballots_with_a_quorum.append(committing._ballot)
        return await real_commit(committing)

    monkeypatch.setattr(Leader, "commit", commit)

    await start_voters(sim)
    await sim.until_round(1)

    assert ballot_of(sim, attempt=1) not in ballots_with_a_quorum
    assert committed_attempt(sim, leader) > 1
    await sim.finish()
    sim.check()


@in_virtual_time
async def test_next_leader_proposes_a_value_again_that_only_its_follower_voted_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation(consortium_charter(3), seed=1)
    next_leader = leader_of(sim, attempt=2)
    refuse_first_attempt(sim, next_leader, "accept", monkeypatch)
    first_commit = hold_first_commit(monkeypatch)
    await start_voters(sim)
    decided = await first_commit

    sim.kill(leader_of(sim, attempt=1))
    await sim.until_round(1)

    assert sim.decided(next_leader, 1).value == decided.value
    await sim.finish()


@in_virtual_time
async def test_leader_makes_no_new_value_if_a_witness_reports_a_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = Simulation(consortium_charter(2, witnesses=(peer_identity(WITNESS).peer_id,)), seed=1)
    first_commit = hold_first_commit(monkeypatch)
    first = 0
    second = 1
    await sim.start_witness(WITNESS)
    await sim.start(first)
    decided = await first_commit

    # Only the dead peer holds the results of the decided value, so the other can neither commit nor replace it.
    sim.kill(first)
    await sim.start(second)
    await asyncio.sleep(LONG_WAIT_S)
    assert sim.committed(second) == 0

    await sim.start(first)
    await sim.until_round(1, first, second)
    assert sim.decided(second, 1).value == decided.value
    await sim.finish()


@in_virtual_time
async def test_witness_is_asked_about_a_new_value_only_with_the_votes_of_most_of_the_roster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation(consortium_charter(2, witnesses=(peer_identity(WITNESS).peer_id,)), seed=1)
    await sim.start_witness(WITNESS)
    await start_voters(sim)
    await sim.until_round(2, 0, 1)
    evidence_sizes: list[int] = []
    real_ask = vote_collection.VoteCollection._ask_witnesses

    def ask_witnesses(collection: Any, question: wire.AskVote, *arguments: Any) -> None:
        evidence_sizes.append(len(question.votes))
        real_ask(collection, question, *arguments)

    monkeypatch.setattr(vote_collection.VoteCollection, "_ask_witnesses", ask_witnesses)

    await sim.until_round(4, 0, 1)

    assert set(evidence_sizes) == {2}
    await sim.finish()


@in_virtual_time
async def test_leader_does_not_vote_if_its_follower_confirms_nothing_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    was_asked = asyncio.Event()

    async def vote_too_late(*_: object) -> None:
        was_asked.set()
        await asyncio.sleep(LONG_WAIT_S)

    monkeypatch.setattr(follow, "vote", vote_too_late)
    sim = Simulation(consortium_charter(2), seed=1)

    await start_voters(sim)
    await asyncio.sleep(LONG_WAIT_S)

    assert was_asked.is_set()
    for number in range(2):
        assert Acceptor(sim.peers[number].store).accepted_in(1) is None
    await sim.finish()


def vote_for_another_value(ctx: Context, vote: wire.Vote) -> wire.Sealed:
    return ctx.peer.seal(replace(vote, value_digest=bytes(32)))


def vote_with_a_forged_signature(ctx: Context, vote: wire.Vote) -> wire.Sealed:
    return replace(ctx.peer.seal(vote), signature=bytes(64))


def vote_signed_by_a_stranger(ctx: Context, vote: wire.Vote) -> wire.Sealed:
    return wire.seal(peer_identity(7), vote)


@pytest.mark.parametrize(
    ("falsify", "duration_s"),
    [
        (vote_for_another_value, 15.0),
        (vote_signed_by_a_stranger, 15.0),
        (vote_with_a_forged_signature, LONG_WAIT_S),  # So many attempts fail that their saved values are evicted.
    ],
)
@in_virtual_time
async def test_leader_neither_votes_nor_commits_if_its_followers_send_only_invalid_votes(
    falsify: Callable[[Context, wire.Vote], wire.Sealed], duration_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalid_votes: list[wire.Sealed] = []

    async def cast_invalid_vote(ctx: Context, ballot: wire.Ballot, candidate: Candidate, *_: object) -> wire.Sealed:
        invalid_votes.append(falsify(ctx, wire.Vote(ctx.run.id, ctx.round, ballot, candidate.digest)))
        return invalid_votes[-1]

    monkeypatch.setattr(follow, "vote", cast_invalid_vote)

    sim = Simulation(consortium_charter(2), seed=1)

    await start_voters(sim)
    await asyncio.sleep(duration_s)

    assert invalid_votes
    for number in range(2):
        assert sim.committed(number) == 0
        # A leader votes only once a follower has confirmed the new state, because its vote binds later leaders.
        assert Acceptor(sim.peers[number].store).accepted_in(1) is None
    await sim.finish()


@in_virtual_time
async def test_invalid_vote_does_not_complete_a_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    real_vote = follow.vote
    ballots_with_a_valid_vote: set[wire.Ballot] = set()

    # Four voters need three votes. In each attempt, only the leader and one follower cast valid ones.
    async def cast_vote(ctx: Context, ballot: wire.Ballot, candidate: Candidate, *_: object) -> wire.Sealed | None:
        if ballot in ballots_with_a_valid_vote:
            return vote_for_another_value(ctx, wire.Vote(ctx.run.id, ctx.round, ballot, candidate.digest))
        ballots_with_a_valid_vote.add(ballot)
        return await real_vote(ctx, ballot, candidate)

    monkeypatch.setattr(follow, "vote", cast_vote)
    committed_ballots: list[wire.Ballot] = []
    monkeypatch.setattr(Leader, "commit", lambda leader: committed_ballots.append(leader._ballot))

    sim = Simulation(consortium_charter(4), seed=1)
    await start_voters(sim)
    await asyncio.sleep(LONG_WAIT_S)
    await sim.finish()

    assert ballots_with_a_valid_vote
    assert committed_ballots == []


@in_virtual_time
async def test_roster_is_not_committed_if_too_few_of_its_peers_remain_for_the_next_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation(consortium_charter(1), seed=1)
    founder = 0
    newcomers = (1, 2)
    real_check = Leader._check_contributors

    # The newcomers die after the all-reduce. The founder's vote alone would make them the next round's majority.
    def lose_newcomers(leader: Leader, *arguments: object) -> object:
        if len(leader._forming.followers) == len(newcomers):
            for follower in leader._forming.followers:
                follower.give_up()
            for number in newcomers:
                sim.kill(number)
        return real_check(leader, *arguments)

    monkeypatch.setattr(Leader, "_check_contributors", lose_newcomers)
    await sim.start(founder)
    # Behind NAT they own no chunks. The attempt would otherwise fail anyway, because dead owners show no inputs.
    for number in newcomers:
        await sim.start(number, dialable=False)

    await sim.until_round(5, founder)

    assert not any(sim.is_alive(number) for number in newcomers)
    await sim.finish()
