"""Tests of record verification: a record needs a quorum of the right voter set, and must extend the right history.

A record is a value, which describes a round's outcome, with signed votes for it. Each vote names a ballot: an attempt
at the round, and that attempt's leader. A witness is a voter without a model.
"""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.chain.committee import service_after
from swarm.chain.records import (
    NO_RECORD,
    Decided,
    Record,
    Value,
    check_contributors,
    read_value,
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
    leader_of,
    make_chain,
    make_record,
    make_signed_roster,
    small_charter,
)

RUN = Run(small_charter())
ROUND_1, ROUND_2 = make_chain(RUN, rounds=2)
FLEET = ROUND_1.fleet
ADA, BOB, CAT = FLEET
VOTER_SET = ROUND_1.before.voter_set
INITIAL_DIGEST = ROUND_1.before.state_digest
WITNESSES = (peer_identity(90), peer_identity(91))
VOTER_SET_WITH_WITNESSES = VoterSet(VOTER_SET.peers, frozenset(witness.peer_id for witness in WITNESSES))
VALID_VOTE = wire.Vote(RUN.id, round=1, ballot=ROUND_1.ballot, value_digest=ROUND_1.digest)


def verify(record: bytes, voter_set: VoterSet = VOTER_SET) -> Decided:
    """Verify a record as that of round 1."""
    return verify_record(record, RUN, voter_set, round_number=1, previous=NO_RECORD, base_digest=INITIAL_DIGEST)


def record_with(*votes: wire.Sealed) -> bytes:
    return wire.encode(Record(ROUND_1.encoded, votes))


def vote(voter: Identity, **changes: object) -> wire.Sealed:
    return wire.seal(voter, replace(VALID_VOTE, **changes))


def test_record_verifies_with_any_quorum_of_its_votes() -> None:
    assert verify(ROUND_1.record).digest == ROUND_1.digest
    for first, second in ((ADA, BOB), (BOB, CAT), (CAT, ADA)):
        assert verify(record_with(vote(first), vote(second))).digest == ROUND_1.digest


def test_record_with_too_few_votes_is_refused() -> None:
    for record in (record_with(), record_with(vote(ADA))):
        with pytest.raises(ProtocolError, match="of 3 votes: no quorum"):
            verify(record)


def test_each_voter_counts_once() -> None:
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(ADA), vote(ADA)))
    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(ADA), vote(ADA, ballot=ballot_led_by(BOB, attempt=2))))


def test_votes_of_different_ballots_do_not_add_up() -> None:
    record = record_with(
        vote(ADA), vote(BOB, ballot=ballot_led_by(ADA, attempt=2)), vote(CAT, ballot=ballot_led_by(BOB, attempt=3))
    )

    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record)


def test_votes_of_non_voters_do_not_count() -> None:
    another_stranger = peer_identity(50)

    with pytest.raises(ProtocolError, match="with 1 of 3 votes"):
        verify(record_with(vote(ADA), vote(STRANGER), vote(another_stranger)))


def test_record_with_more_votes_than_voters_is_refused() -> None:
    with pytest.raises(ProtocolError, match="more votes"):
        verify(record_with(vote(ADA), vote(BOB), vote(CAT), vote(STRANGER)))


def test_votes_of_witnesses_count() -> None:
    voter_set = VOTER_SET_WITH_WITNESSES
    assert voter_set.vote_weights.total == 5
    assert not voter_set.is_thin  # no single failure can cost the quorum

    assert verify(record_with(vote(ADA), vote(BOB), vote(WITNESSES[0])), voter_set).digest == ROUND_1.digest
    with pytest.raises(ProtocolError, match="with 2 of 5 votes: no quorum"):
        verify(record_with(vote(ADA), vote(WITNESSES[0])), voter_set)


@pytest.mark.parametrize(
    "invalid_vote",
    [
        pytest.param(vote(BOB, value_digest=bytes(32)), id="for another value"),
        pytest.param(vote(BOB, round=2), id="for another round"),
        pytest.param(vote(BOB, run_id="0" * 64), id="for another run"),
        pytest.param(wire.seal(BOB, wire.Proposal(RUN.id, 1, ROUND_1.ballot, ROUND_1.digest)), id="a proposal"),
        pytest.param(replace(vote(BOB), author=CAT.peer_id), id="in another's name"),
    ],
)
def test_an_invalid_vote_spoils_a_record_that_has_a_quorum_without_it(invalid_vote: wire.Sealed) -> None:
    with pytest.raises(ProtocolError):
        verify(record_with(vote(ADA), invalid_vote, vote(CAT)))


def test_record_of_another_round_is_refused() -> None:
    with pytest.raises(ProtocolError, match="round 1, got 2"):
        verify(ROUND_2.record)


@pytest.mark.parametrize(
    ("previous", "base_digest"),
    [(b"", ROUND_1.after.state_digest), (ROUND_1.digest, INITIAL_DIGEST)],
    ids=["another previous record", "another state"],
)
def test_another_history_is_refused(previous: bytes, base_digest: bytes) -> None:
    with pytest.raises(ProtocolError, match="another history"):
        verify_record(
            ROUND_2.record, RUN, ROUND_1.after.voter_set, round_number=2, previous=previous, base_digest=base_digest
        )


DIGESTS = ROUND_1.value.chunk_digests
BITMAPS = ROUND_1.value.contributors
INVALID_FIELDS: dict[str, dict[str, object]] = {
    "another run": {"run_id": "0" * 64},
    "epoch without an amendment": {"epoch": 1},
    "negative epoch": {"epoch": -1},
    "round 0": {"round": 0},
    "huge round": {"round": 2**63},
    "another previous record": {"previous": bytes(32)},
    "no base digest": {"base_digest": b""},
    "unequal weights": {"weights": (1, 1, 2)},
    "negative weight": {"weights": (-1, 1, 1)},
    "too few chunk digests": {"chunk_digests": DIGESTS[:-1]},
    "too many chunk digests": {"chunk_digests": (*DIGESTS, bytes(32))},
    "empty chunk digest": {"chunk_digests": (b"", *DIGESTS[1:])},
    "too few bitmaps": {"contributors": BITMAPS[:-1]},
    "contributors outside the roster": {"contributors": (b"\xff", *BITMAPS[1:])},
    "short bitmap": {"contributors": (b"", *BITMAPS[1:])},
    "long bitmap": {"contributors": (bytes(2), *BITMAPS[1:])},
    "short state digest": {"state_digest": bytes(31)},
    "roster of another round": {"roster": ROUND_2.value.roster},
}


@pytest.mark.parametrize("case", INVALID_FIELDS)
def test_invalid_value_is_refused_even_if_all_voted_for_it(case: str) -> None:
    encoded = wire.encode(replace(ROUND_1.value, **INVALID_FIELDS[case]))
    record = make_record(RUN, round_number=1, ballot=ROUND_1.ballot, encoded_value=encoded, voters=FLEET)

    with pytest.raises(ProtocolError):
        verify(record)


OFFSETS_IN_RECORD = st.integers(0, len(ROUND_1.record) - 1)


def assert_refused_or_unchanged(tampered: bytes) -> None:
    """Some bytes only say how long a number is written, so a changed record can still have the same value."""
    try:
        decided = verify(tampered)
    except ProtocolError:
        return
    assert decided.digest == ROUND_1.digest
    assert decided.value == ROUND_1.value


@settings(max_examples=example_count(300))
@given(offset=OFFSETS_IN_RECORD, flipped_bits=st.integers(1, 255))
def test_a_tampered_byte_anywhere_never_changes_what_was_decided(offset: int, flipped_bits: int) -> None:
    tampered = bytearray(ROUND_1.record)
    tampered[offset] ^= flipped_bits

    assert_refused_or_unchanged(bytes(tampered))


@settings(max_examples=example_count(100))
@given(offset=OFFSETS_IN_RECORD, length=st.integers(1, 400), patch=st.binary(max_size=40))
def test_a_piece_replaced_anywhere_never_changes_what_was_decided(offset: int, length: int, patch: bytes) -> None:
    assert_refused_or_unchanged(ROUND_1.record[:offset] + patch + ROUND_1.record[offset + length :])


def read_value_with_roster(fleet: Sequence[Identity], ballot: wire.Ballot, voter_set: VoterSet = VOTER_SET) -> Value:
    """Check, as a voter does, a value for round 1 to which all of `fleet` have contributed."""
    signed_roster = make_signed_roster(RUN, ROUND_1.before, fleet, ballot)
    roster = read_roster(signed_roster, RUN, INITIAL_DIGEST)
    bitmaps = (roster.bitmap(set(range(len(fleet)))),) * RUN.grid.chunks
    service = service_after(before=(), roster=roster, contributors=bitmaps)
    encoded = wire.encode(
        replace(ROUND_1.value, roster=signed_roster, weights=(), contributors=bitmaps, service=service)
    )
    return read_value(encoded, RUN, voter_set, round_number=1, previous=NO_RECORD, base_digest=INITIAL_DIGEST)[0]


def test_roster_must_be_led_by_the_leader_of_its_attempt() -> None:
    ballot = first_ballot_led_by(RUN, ROUND_1.before, FLEET)
    follower = next(peer for peer in FLEET if peer.peer_id != ballot.leader)

    assert read_value_with_roster(FLEET, ballot).round == 1
    for invalid_ballot in (
        ballot_led_by(follower, ballot.attempt),
        ballot_led_by(ADA, attempt=0),
        ballot_led_by(ADA, attempt=-1),
        ballot_led_by(STRANGER, attempt=999),
    ):
        with pytest.raises(ProtocolError, match="no attempt of round 1"):
            read_value_with_roster([*FLEET, STRANGER], invalid_ballot)


def test_roster_must_contain_a_quorum_of_the_voter_set_unless_witnesses_can_complete_it() -> None:
    ballot = first_ballot_led_by(RUN, ROUND_1.before, FLEET)
    leader_and_newcomers = [leader_of(ballot, FLEET), peer_identity(5), peer_identity(6), peer_identity(7)]

    with pytest.raises(ProtocolError, match="no quorum of round 1"):
        read_value_with_roster(leader_and_newcomers, ballot)
    assert read_value_with_roster(leader_and_newcomers, ballot, VOTER_SET_WITH_WITNESSES).round == 1


def run_with_min_contributors(min_contributors: int) -> Run:
    """Return a run of two regions, in which a single update may not cross the border."""
    reduce = replace(RUN.charter.reduce, min_contributors=min_contributors, single_update_may_cross=False)
    return Run(replace(RUN.charter, reduce=reduce))


def bitmap_of(members: int) -> bytes:
    return ROUND_1.roster.bitmap(set(range(members)))


@pytest.mark.parametrize("members", [0, 3])
def test_mean_of_three_members_or_of_nobody_may_cross_borders(members: int) -> None:
    check_contributors(run_with_min_contributors(3), ROUND_1.roster, [bitmap_of(3), bitmap_of(members)])


@pytest.mark.parametrize("min_contributors", [1, 2, 3])
@pytest.mark.parametrize("members", [1, 2])
def test_mean_of_too_few_members_is_refused_in_a_run_with_several_regions(min_contributors: int, members: int) -> None:
    """A mean needs three members even if the charter names fewer."""
    run = run_with_min_contributors(min_contributors)

    with pytest.raises(ProtocolError, match="fewer than the 3 members"):
        check_contributors(run, ROUND_1.roster, [bitmap_of(3), bitmap_of(members)])


def test_mean_of_one_member_is_accepted_in_a_run_with_one_region() -> None:
    charter = run_with_min_contributors(3).charter
    run = Run(replace(charter, regions=charter.regions[:1]))

    check_contributors(run, ROUND_1.roster, [bitmap_of(1)])


def test_next_voter_set_is_the_roster_plus_the_charters_witnesses() -> None:
    run = Run(small_charter(witnesses=1))
    (first_round,) = make_chain(run, rounds=1)

    voter_set = VoterSet.after(run, first_round.roster)

    assert voter_set.peers == {peer.peer_id for peer in FLEET}
    assert voter_set.witnesses == {WITNESSES[0].peer_id}
    assert voter_set.voters == voter_set.peers | voter_set.witnesses
    assert voter_set.vote_weights.total == len(FLEET) + 1


def test_value_round_trips_exactly_without_its_roster() -> None:
    roster = wire.decode(ROUND_1.encoded, Value).roster

    stripped = without_roster(ROUND_1.encoded)

    assert len(stripped) < len(ROUND_1.encoded) / 3
    assert with_roster(stripped, roster) == ROUND_1.encoded
    assert with_roster(ROUND_1.encoded, roster) == ROUND_1.encoded
    with pytest.raises(ProtocolError):
        with_roster(b"no value", roster)


def test_peer_counts_if_any_chunk_includes_it_unless_the_new_model_was_rejected() -> None:
    bitmaps = tuple(ROUND_1.roster.bitmap(contributors) for contributors in ([0], [], [2]))
    value = replace(ROUND_1.value, contributors=bitmaps)

    committed = Decided(ROUND_1.record, ROUND_1.digest, value, ROUND_1.roster)
    rejected = Decided(ROUND_1.record, ROUND_1.digest, replace(value, is_rejected=True), ROUND_1.roster)

    assert committed.averaged == rejected.averaged == {0, 2}
    assert committed.counted == {0, 2}
    assert not rejected.counted
