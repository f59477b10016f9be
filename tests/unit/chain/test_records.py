"""Tests of record verification: a record needs a quorum of the right voter set, and must extend the right history."""

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.committee import service_after
from swarm.chain.records import (
    NO_RECORD,
    Decided,
    Record,
    Value,
    check_contributors,
    read_value,
    value_digest,
    verify_record,
    with_roster,
    without_roster,
)
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.net import wire
from tests.long import example_count
from tests.simulation import peer_identity
from tests.unit.chain.samples import (
    STRANGER,
    ballot_led_by,
    first_ballot_led_by,
    make_chain,
    make_signed_roster,
    small_charter,
    vote_for,
)

RUN = Run(small_charter())
MADE, NEXT = make_chain(RUN, 2)
FLEET = MADE.fleet
TAMPERED = st.integers(0, len(MADE.record) - 1)


def verify(record: bytes, voter_set: VoterSet | None = None) -> Decided:
    return verify_record(
        record,
        RUN,
        MADE.before.voter_set if voter_set is None else voter_set,
        round_number=1,
        previous=NO_RECORD,
        base_digest=MADE.before.state_digest,
    )


def record_with(*votes: wire.Sealed) -> bytes:
    return wire.encode(Record(MADE.encoded, votes))


def vote(identity: Identity, *, ballot: wire.Ballot = MADE.ballot, digest: bytes = MADE.digest) -> wire.Sealed:
    return wire.seal(identity, vote_for(RUN, 1, ballot, digest))


def with_value(field: str, value: object) -> bytes:
    """A record with one field of its value changed, and the votes of all peers."""
    encoded = wire.encode(msgspec.structs.replace(MADE.value, **{field: value}))
    ballot_vote = vote_for(RUN, 1, MADE.ballot, value_digest(encoded))
    return wire.encode(Record(encoded, tuple(wire.seal(one, ballot_vote) for one in FLEET)))


def test_record_verifies_with_any_quorum_of_its_votes() -> None:
    assert verify(MADE.record).digest == MADE.digest
    for pair in ((0, 1), (1, 2), (2, 0)):
        assert verify(record_with(*(vote(FLEET[n]) for n in pair))).digest == MADE.digest


def test_record_with_too_few_votes_is_refused() -> None:
    for votes in ((), (vote(FLEET[0]),)):
        with pytest.raises(ProtocolError, match="of 3 votes: no quorum"):
            verify(record_with(*votes))


def test_each_voter_counts_once() -> None:
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(FLEET[0]), vote(FLEET[0])))
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(FLEET[0]), vote(FLEET[0], ballot=ballot_led_by(FLEET[1], 2))))


def test_votes_of_different_ballots_do_not_add_up() -> None:
    split = (
        vote(FLEET[0]),
        vote(FLEET[1], ballot=ballot_led_by(FLEET[0], 2)),
        vote(FLEET[2], ballot=ballot_led_by(FLEET[1], 3)),
    )
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(*split))


def test_votes_of_non_voters_do_not_count() -> None:
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(FLEET[0]), vote(STRANGER), vote(peer_identity(50))))


def test_record_with_more_votes_than_voters_is_refused() -> None:
    with pytest.raises(ProtocolError, match="more votes"):
        verify(record_with(*(vote(one) for one in FLEET), vote(STRANGER)))


def test_votes_of_witnesses_count() -> None:
    witness = peer_identity(90)
    voter_set = VoterSet(MADE.before.voter_set.peers, frozenset({witness.peer_id, peer_identity(91).peer_id}))
    assert (voter_set.vote_weights.total, voter_set.is_thin) == (5, False)
    assert verify(record_with(vote(FLEET[0]), vote(FLEET[1]), vote(witness)), voter_set).digest == MADE.digest
    with pytest.raises(ProtocolError, match="with 2 of 5 votes: no quorum"):
        verify(record_with(vote(FLEET[0]), vote(witness)), voter_set)


def test_a_vote_for_another_value_run_or_round_spoils_the_record() -> None:
    for invalid in (
        vote(FLEET[1], digest=bytes(32)),
        wire.seal(FLEET[1], vote_for(RUN, 2, MADE.ballot, MADE.digest)),
        wire.seal(FLEET[1], msgspec.structs.replace(vote_for(RUN, 1, MADE.ballot, MADE.digest), run_id="0" * 64)),
        wire.seal(FLEET[1], wire.Proposal(RUN.id, 1, MADE.ballot, MADE.digest)),
        msgspec.structs.replace(vote(FLEET[1]), author=FLEET[2].peer_id),
    ):
        with pytest.raises(ProtocolError):
            verify(record_with(vote(FLEET[0]), invalid, vote(FLEET[2])))


def test_another_history_is_refused() -> None:
    with pytest.raises(ProtocolError, match="round 1, got 2"):
        verify(NEXT.record)
    for previous, base_digest in ((b"", MADE.after.state_digest), (MADE.digest, MADE.before.state_digest)):
        with pytest.raises(ProtocolError, match="another history"):
            verify_record(
                NEXT.record,
                RUN,
                MADE.after.voter_set,
                round_number=2,
                previous=previous,
                base_digest=base_digest,
            )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("run_id", "0" * 64),
        ("epoch", 1),
        ("epoch", -1),
        ("round", 0),
        ("round", 2**63),
        ("previous", bytes(32)),
        ("base_digest", b""),
        ("weights", (1, 1, 2)),
        ("weights", (-1, 1, 1)),
        ("chunk_digests", MADE.value.chunk_digests[:-1]),
        ("chunk_digests", (*MADE.value.chunk_digests, bytes(32))),
        ("chunk_digests", (b"", *MADE.value.chunk_digests[1:])),
        ("contributors", MADE.value.contributors[:-1]),
        ("contributors", (b"\xff", *MADE.value.contributors[1:])),
        ("contributors", (b"", *MADE.value.contributors[1:])),
        ("contributors", (bytes(2), *MADE.value.contributors[1:])),
        ("state_digest", bytes(31)),
        ("roster", NEXT.value.roster),
    ],
)
def test_invalid_value_is_refused_even_if_all_voted_for_it(field: str, value: object) -> None:
    with pytest.raises(ProtocolError):
        verify(with_value(field, value))


@settings(max_examples=example_count(300))
@given(at=TAMPERED, change=st.integers(1, 255))
def test_a_tampered_byte_anywhere_never_changes_what_was_decided(at: int, change: int) -> None:
    """Some bytes only say how long a number is written: with those changed, the value stays the same."""
    data = bytearray(MADE.record)
    data[at] ^= change
    try:
        decided = verify(bytes(data))
    except ProtocolError:
        return
    assert (decided.digest, decided.value) == (MADE.digest, MADE.value)


@settings(max_examples=example_count(100))
@given(start=TAMPERED, length=st.integers(1, 400), patch=st.binary(max_size=40))
def test_a_piece_replaced_anywhere_never_changes_what_was_decided(start: int, length: int, patch: bytes) -> None:
    data = MADE.record[:start] + patch + MADE.record[start + length :]
    try:
        decided = verify(data)
    except ProtocolError:
        return
    assert (decided.digest, decided.value) == (MADE.digest, MADE.value)


def value_of(fleet: Sequence[Identity], ballot: wire.Ballot) -> bytes:
    """The first value with another roster, all of whose peers contribute."""
    sealed = make_signed_roster(RUN, MADE.before, fleet, ballot)
    roster = read_roster(sealed, RUN, MADE.before.state_digest)
    everyone = (roster.bitmap(set(range(len(fleet)))),) * RUN.grid.chunks
    return wire.encode(
        msgspec.structs.replace(
            MADE.value, roster=sealed, weights=(), contributors=everyone, service=service_after((), roster, everyone)
        )
    )


def read(value: bytes, voter_set: VoterSet = MADE.before.voter_set) -> Value:
    base_digest = MADE.before.state_digest
    return read_value(value, RUN, voter_set, round_number=1, previous=NO_RECORD, base_digest=base_digest)[0]


def test_roster_must_be_led_by_the_leader_of_its_attempt() -> None:
    turn = first_ballot_led_by(RUN, MADE.before, FLEET)
    assert read(value_of(FLEET, turn)).round == 1
    other = next(one for one in FLEET if one.peer_id != turn.leader)
    for invalid in (
        ballot_led_by(other, turn.attempt),
        ballot_led_by(FLEET[0], 0),
        ballot_led_by(FLEET[0], -1),
        ballot_led_by(STRANGER, 999),
    ):
        with pytest.raises(ProtocolError, match="no attempt of round 1"):
            read(value_of([*FLEET, STRANGER], invalid))


def test_roster_must_contain_a_quorum_of_the_voter_set() -> None:
    turn = first_ballot_led_by(RUN, MADE.before, FLEET)
    leader = next(one for one in FLEET if one.peer_id == turn.leader)
    newcomers = [peer_identity(number) for number in (5, 6, 7)]
    with pytest.raises(ProtocolError, match="no quorum of round 1"):
        read(value_of([leader, *newcomers], turn))
    witness = frozenset({peer_identity(90).peer_id, peer_identity(91).peer_id})
    assert read(value_of([leader, *newcomers], turn), VoterSet(MADE.before.voter_set.peers, witness)).round == 1


def with_least(min_contributors: int) -> Run:
    charter = small_charter()
    reduce = msgspec.structs.replace(charter.reduce, min_contributors=min_contributors, single_update_may_cross=False)
    return Run(msgspec.structs.replace(charter, reduce=reduce))


def test_mean_of_too_few_members_is_refused_in_a_run_with_several_regions() -> None:
    bitmaps = {count: MADE.roster.bitmap(set(range(count))) for count in range(4)}
    for count in (0, 3):
        check_contributors(with_least(3), MADE.roster, [bitmaps[3], bitmaps[count]])
    for least in (1, 2, 3):
        for count in (1, 2):
            with pytest.raises(ProtocolError, match="fewer than the 3 members"):
                check_contributors(with_least(least), MADE.roster, [bitmaps[3], bitmaps[count]])
    charter = with_least(3).charter
    one_region = Run(msgspec.structs.replace(charter, regions=charter.regions[:1]))
    check_contributors(one_region, MADE.roster, [bitmaps[1]])


def test_next_voter_set_is_the_roster_plus_the_charters_witnesses() -> None:
    run = Run(small_charter(witnesses=1))
    (made,) = make_chain(run, 1)
    after = VoterSet.after(run, made.roster)
    assert after.peers == frozenset(one.peer_id for one in FLEET)
    assert after.witnesses == frozenset({peer_identity(90).peer_id})
    assert (after.voters, after.vote_weights.total) == (after.peers | after.witnesses, len(FLEET) + 1)


def test_value_round_trips_exactly_without_its_roster() -> None:
    made = MADE
    value = wire.decode(made.encoded, Value)
    brief = without_roster(made.encoded)
    assert len(brief) < len(made.encoded) / 3
    assert with_roster(brief, value.roster) == made.encoded
    assert with_roster(made.encoded, value.roster) == made.encoded
    with pytest.raises(ProtocolError):
        with_roster(b"no value", value.roster)


def test_peer_counts_if_any_chunk_includes_it_unless_the_candidate_was_rejected() -> None:
    only = tuple(MADE.roster.bitmap(participants) for participants in ([0], [], [2]))
    value = msgspec.structs.replace(MADE.value, contributors=only)
    decided = Decided(MADE.record, MADE.digest, value, MADE.roster)
    assert decided.counted == decided.averaged == {0, 2}
    rejected = Decided(MADE.record, MADE.digest, msgspec.structs.replace(value, is_rejected=True), MADE.roster)
    assert (rejected.counted, rejected.averaged) == (frozenset(), {0, 2})
