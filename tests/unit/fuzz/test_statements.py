"""Arbitrary statements signed by an admitted peer: each reader accepts them as valid or refuses them cleanly.

In a round, each peer signs a *join*, and the leader signs the *roster* of all joins. It then *proposes* the round's
outcome, the *value*, which a quorum of *votes* turns into the commit *record*. A *witness* is a voter without a model.
Peers also sign *announcements* of themselves for the DHT.
"""

import asyncio
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.chain.joins import read_join
from swarm.chain.records import Record, Value, value_digest, verify_record
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.node.discovery.announcements import MAX_CLOCK_SKEW_S, read_announcement
from swarm.round.votes.acceptor import Acceptor, AcceptorState
from swarm.round.votes.witness import Witness
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.long import example_count
from tests.simulation import CREATED_S, peer_identity
from tests.unit.chain.samples import ballot_led_by, initial_head, issue_passport, make_chain, make_join, small_charter
from tests.unit.fuzz.frame_strategies import instances_of

RUN = Run(small_charter())
HEAD = initial_head(RUN)
(FIRST_ROUND,) = make_chain(RUN, rounds=1)
NOW_S = CREATED_S + 1000.0
ROGUE = peer_identity(5)
OTHER_PEER = peer_identity(6)
BALLOT = ballot_led_by(ROGUE)
VALID_JOIN = make_join(RUN, HEAD, ROGUE, BALLOT, member=5)
VALID_ROSTER = wire.Roster(RUN.id, round=1, ballot=BALLOT, joins=(wire.seal(ROGUE, VALID_JOIN),))
VALID_ANNOUNCEMENT = wire.Announcement(
    run_id=RUN.id,
    peer=ROGUE.peer_id,
    region="eu",
    passport=issue_passport(RUN, ROGUE, member=5),
    addresses=(),
    round=1,
    tokens=0,
    tokens_per_s=0.0,
    phase="ready",
    at=NOW_S,
    dialable=True,
    relays=(),
)
with_60_examples = settings(max_examples=example_count(60))


@st.composite
def mutations_of(draw: st.DrawFn, valid: wire.Frame) -> wire.Frame:
    """Draw a copy of a valid statement in which up to three fields have arbitrary values."""
    arbitrary = draw(instances_of(type(valid)))
    names = draw(st.sets(st.sampled_from(valid.__struct_fields__), max_size=3))
    return replace(valid, **{name: getattr(arbitrary, name) for name in names})


def read_signed_announcement(signed: wire.Sealed, now_s: float = NOW_S) -> wire.Announcement | None:
    return read_announcement(wire.encode_sealed(signed), RUN, now_s)


def assert_roster_is_valid_or_refused(roster: wire.Roster) -> None:
    try:
        verified = read_roster(wire.seal(ROGUE, roster), RUN, HEAD.state_digest)
    except ProtocolError:
        return
    assert len(verified.weights) == len(verified.participants)
    assert len(set(verified.peers)) == len(verified.participants)
    assert min(verified.weights) >= 1


def assert_witness_does_not_vote(witness: Witness, request: wire.AskVote) -> None:
    try:
        answer = asyncio.run(witness.vote(request, ROGUE.peer_id))
    except ProtocolError:
        return
    assert isinstance(answer, wire.Refusal | wire.NeedRecords)


@with_60_examples
@given(join=mutations_of(VALID_JOIN))
def test_arbitrary_join_is_valid_or_refused(join: wire.Join) -> None:
    signed_join = wire.seal(ROGUE, join)

    try:
        _, participant = read_join(signed_join, RUN)
    except ProtocolError:
        return

    assert participant.peer == ROGUE.peer_id
    assert 0 <= participant.tokens <= wire.MAX_ROUND


@with_60_examples
@given(roster=mutations_of(VALID_ROSTER), extra_joins=st.lists(mutations_of(VALID_JOIN), max_size=2))
def test_arbitrary_roster_is_valid_or_refused(roster: wire.Roster, extra_joins: list[wire.Join]) -> None:
    signed_joins = tuple(wire.seal(ROGUE, join) for join in extra_joins)

    assert_roster_is_valid_or_refused(roster)
    assert_roster_is_valid_or_refused(replace(roster, joins=roster.joins + signed_joins))


@with_60_examples
@given(value=mutations_of(FIRST_ROUND.value))
def test_arbitrary_value_with_all_votes_is_valid_or_refused(value: Value) -> None:
    encoded_value = wire.encode(value)
    vote = wire.Vote(RUN.id, round=1, ballot=FIRST_ROUND.ballot, value_digest=value_digest(encoded_value))
    signed_votes = tuple(wire.seal(voter, vote) for voter in FIRST_ROUND.fleet)
    record = wire.encode(Record(encoded_value, signed_votes))

    try:
        decided = verify_record(
            record, RUN, HEAD.voter_set, round_number=1, previous=b"", base_digest=HEAD.state_digest
        )
    except ProtocolError:
        return

    assert decided.value.round == 1
    assert decided.value.base_digest == HEAD.state_digest


@with_60_examples
@given(
    value=mutations_of(FIRST_ROUND.value),
    proposal=instances_of(wire.Proposal),
    votes=st.lists(instances_of(wire.Vote), max_size=2),
)
def test_arbitrary_proposal_does_not_change_a_witness(
    value: Value, proposal: wire.Proposal, votes: list[wire.Vote]
) -> None:
    store = MemoryStore()
    witness = Witness(RUN, peer_identity(90), Acceptor(store), StoredChain(RUN, store))
    encoded_value = wire.encode(value)
    signed_votes = tuple(wire.seal(ROGUE, vote) for vote in votes)
    # A proposal that matches its value gets further through the witness's checks.
    matching_proposal = replace(
        proposal, ballot=BALLOT, run_id=RUN.id, round=value.round, value_digest=value_digest(encoded_value)
    )

    for candidate in (proposal, matching_proposal):
        assert_witness_does_not_vote(witness, wire.AskVote(wire.seal(ROGUE, candidate), encoded_value, signed_votes))

    assert witness.acceptor.state == AcceptorState(0)


@with_60_examples
@given(
    announcement=mutations_of(VALID_ANNOUNCEMENT) | instances_of(wire.Announcement),
    signed_at=st.floats(),
    now_s=st.floats(0, 4e9),
)
def test_arbitrary_announcement_is_valid_or_ignored(
    announcement: wire.Announcement, signed_at: float, now_s: float
) -> None:
    accepted = read_signed_announcement(wire.seal(ROGUE, replace(announcement, at=signed_at)), now_s)

    if accepted is not None:
        assert abs(now_s - accepted.at) <= MAX_CLOCK_SKEW_S
        assert 0 <= accepted.round <= wire.MAX_ROUND
        assert accepted.peer == ROGUE.peer_id
        assert accepted.run_id == RUN.id


def test_valid_announcement_is_read() -> None:
    assert read_signed_announcement(wire.seal(ROGUE, VALID_ANNOUNCEMENT)) == VALID_ANNOUNCEMENT


@pytest.mark.parametrize(
    "signed",
    [
        wire.seal(OTHER_PEER, VALID_ANNOUNCEMENT),
        wire.seal(OTHER_PEER, replace(VALID_ANNOUNCEMENT, peer=OTHER_PEER.peer_id)),
        replace(wire.seal(ROGUE, VALID_ANNOUNCEMENT), author=OTHER_PEER.peer_id),
    ],
    ids=["signed by another peer", "with another peer's passport", "with a false author"],
)
def test_announcement_under_another_name_is_ignored(signed: wire.Sealed) -> None:
    assert read_signed_announcement(signed) is None


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("at", math.nan),
        ("at", math.inf),
        ("at", -1.0),
        ("round", -1),
        ("round", 2**62),
        ("tokens", -1),
        ("tokens", 2**62),
        ("tokens_per_s", math.nan),
        ("tokens_per_s", math.inf),
        ("tokens_per_s", -1.0),
    ],
)
def test_impossible_numbers_in_an_announcement_are_refused(field: str, value: float) -> None:
    announcement = replace(VALID_ANNOUNCEMENT, **{field: value})

    assert read_signed_announcement(wire.seal(ROGUE, announcement)) is None
