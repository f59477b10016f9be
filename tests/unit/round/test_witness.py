"""Tests of `Witness`, a voter that keeps the chain of records but no model.

It promises and votes only in the round after its last record, and only to the leader of a ballot (one attempt at a
round). Because it cannot check a proposed value's state, the leader must show it votes of peers that hold it.
"""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.votes import witness_client
from swarm.round.votes.acceptor import Acceptor, AcceptorState
from swarm.round.votes.witness import Elsewhere, Witness
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.simulation import peer_identity
from tests.unit.chain.samples import SampleRound, make_chain, small_charter

RUN = Run(small_charter(witnesses=1))
ROUND_1, ROUND_2 = make_chain(RUN, rounds=2)
WITNESS_KEY = peer_identity(90)
OUTSIDER = peer_identity(5).peer_id
UNTOUCHED = AcceptorState(round=0)


def make_witness() -> Witness:
    store = MemoryStore()
    return Witness(RUN, WITNESS_KEY, Acceptor(store), StoredChain(RUN, store))


def ask_promise(witness: Witness, sample: SampleRound) -> wire.PromiseIs | Elsewhere:
    """Ask for a promise as the round's leader."""
    return asyncio.run(witness.prepare(wire.Prepare(sample.value.round, sample.ballot), sample.ballot.leader))


def ask_vote(witness: Witness, sample: SampleRound, *, votes: int, ballot: wire.Ballot | None = None) -> wire.Frame:
    """Ask for a vote as the ballot's leader, showing `votes` votes, of which the first is the leader's own."""
    ballot = ballot or sample.ballot
    leader = next(peer for peer in sample.fleet if peer.peer_id == ballot.leader)
    followers = [peer for peer in sample.fleet if peer is not leader]
    proposal = wire.seal(leader, wire.Proposal(RUN.id, sample.value.round, ballot, sample.digest))
    vote = wire.Vote(RUN.id, sample.value.round, ballot, sample.digest)
    signed_votes = tuple(wire.seal(voter, vote) for voter in [leader, *followers][:votes])
    return asyncio.run(witness.vote(wire.AskVote(proposal, sample.encoded, signed_votes), ballot.leader))


def test_witness_promises_the_open_round_to_the_leader_of_the_ballot() -> None:
    witness = make_witness()

    answer = ask_promise(witness, ROUND_1)

    assert isinstance(answer, wire.PromiseIs)
    assert witness.acceptor.promised_in(1) == ROUND_1.ballot


def test_outsider_gets_no_promise_for_the_leaders_ballot() -> None:
    witness = make_witness()

    answer = asyncio.run(witness.prepare(wire.Prepare(round=1, ballot=ROUND_1.ballot), remote=OUTSIDER))

    assert answer == wire.Refusal("not_the_leader", "only the leader of a ballot may ask about it")
    assert witness.acceptor.state == UNTOUCHED


def test_outsider_gets_no_promise_for_a_ballot_of_its_own() -> None:
    witness = make_witness()
    request = wire.Prepare(round=1, ballot=wire.Ballot(attempt=1, leader=OUTSIDER))

    answer = asyncio.run(witness.prepare(request, remote=OUTSIDER))

    assert isinstance(answer, wire.Refusal)
    assert answer.code == "no_such_ballot"
    assert witness.acceptor.state == UNTOUCHED


def test_a_later_round_needs_its_records_first() -> None:
    witness = make_witness()
    far_ahead = wire.Prepare(round=wire.MAX_ROUND, ballot=wire.Ballot(attempt=1, leader=OUTSIDER))

    assert ask_promise(witness, ROUND_2) == wire.NeedRecords(1)
    assert asyncio.run(witness.prepare(far_ahead, remote=OUTSIDER)) == wire.NeedRecords(1)
    assert witness.acceptor.state == UNTOUCHED

    asyncio.run(witness.learn(ROUND_1.record))
    assert isinstance(ask_promise(witness, ROUND_2), wire.PromiseIs)


def test_witness_answers_with_the_record_of_a_finished_round() -> None:
    witness = make_witness()

    asyncio.run(witness.learn(ROUND_1.record))

    assert ask_promise(witness, ROUND_1) == wire.RecordIs(ROUND_1.record)
    assert ask_vote(witness, ROUND_1, votes=3) == wire.RecordIs(ROUND_1.record)


def test_witness_votes_only_for_a_value_that_most_of_the_roster_holds() -> None:
    witness = make_witness()

    answer_to_one_of_three = ask_vote(witness, ROUND_1, votes=1)
    assert isinstance(answer_to_one_of_three, wire.Refusal)
    assert answer_to_one_of_three.code == "too_few_holders"

    answer_to_two_of_three = ask_vote(witness, ROUND_1, votes=2)
    assert isinstance(answer_to_two_of_three, wire.CastVote)
    assert wire.unseal(answer_to_two_of_three.vote, wire.Vote) == wire.Vote(RUN.id, 1, ROUND_1.ballot, ROUND_1.digest)


def test_value_proposed_again_in_a_later_ballot_needs_only_its_leaders_vote() -> None:
    witness = make_witness()
    later_ballot = ROUND_1.before.voter_set.ballot(RUN.id, round_number=1, attempt=ROUND_1.ballot.attempt + 1)

    assert isinstance(ask_vote(witness, ROUND_1, votes=0, ballot=later_ballot), wire.Refusal)
    assert isinstance(ask_vote(witness, ROUND_1, votes=1, ballot=later_ballot), wire.CastVote)


def test_a_value_that_cannot_follow_its_chain_gets_no_vote() -> None:
    witness = make_witness()
    asyncio.run(witness.learn(ROUND_1.record))
    leader = next(peer for peer in ROUND_2.fleet if peer.peer_id == ROUND_2.ballot.leader)
    proposal_of_old_value = wire.seal(leader, wire.Proposal(RUN.id, 2, ROUND_2.ballot, ROUND_1.digest))

    with pytest.raises(ProtocolError):
        asyncio.run(witness.vote(wire.AskVote(proposal_of_old_value, ROUND_1.encoded, votes=()), leader.peer_id))

    assert witness.acceptor.state == UNTOUCHED


def test_a_value_that_the_leader_has_not_signed_gets_no_vote() -> None:
    witness = make_witness()
    leader = next(peer for peer in ROUND_1.fleet if peer.peer_id == ROUND_1.ballot.leader)
    proposal_of_other_value = wire.seal(leader, wire.Proposal(RUN.id, 1, ROUND_1.ballot, ROUND_2.digest))

    with pytest.raises(ProtocolError, match="whose value is another one"):
        asyncio.run(witness.vote(wire.AskVote(proposal_of_other_value, ROUND_1.encoded, votes=()), leader.peer_id))

    assert witness.acceptor.state == UNTOUCHED


def test_leader_gives_up_on_a_witness_that_keeps_asking_for_the_same_records() -> None:
    leader = AsyncMock()
    leader.caller.ask.side_effect = [wire.NeedRecords(1), wire.NeedRecords(1)]
    replica = SimpleNamespace(round=2, voter_set=ROUND_2.before.voter_set, store=MemoryStore())

    with pytest.raises(ProtocolError, match="does not take the records"):
        asyncio.run(witness_client.ask_promise(leader, replica, WITNESS_KEY.peer_id, ROUND_2.ballot))
