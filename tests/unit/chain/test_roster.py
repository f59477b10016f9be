"""Tests of roster verification: the leader signs the roster, each peer signs its join, and all joins must match.

A join is a peer's request to take part in one attempt (ballot) at a round. It carries the peer's passport, by which a
member of the run vouches for it. A bitmap names the participants that contributed to a chunk.
"""

from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.chain.joins import read_join
from swarm.chain.participant import MAX_BPS, Participant
from swarm.chain.roster import Roster, read_roster, result_digest
from swarm.chain.run import Run
from swarm.charter.passport import encode as encode_passport
from swarm.charter.passport import issue
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    STRANGER,
    ballot_led_by,
    initial_head,
    issue_passport,
    make_join,
    make_signed_roster,
    sign_roster,
    small_charter,
)

RUN = Run(small_charter())
HEAD = initial_head(RUN)
FLEET = [peer_identity(number) for number in range(3)]
LEADER = FLEET[0]
BALLOT = ballot_led_by(LEADER)


def signed_join(index: int, signer: Identity | None = None, **changes: object) -> wire.Sealed:
    """Return the join of `FLEET[index]`, which belongs to the member of the same number, with some fields changed."""
    join = make_join(RUN, HEAD, FLEET[index], BALLOT, member=index)
    return wire.seal(signer or FLEET[index], replace(join, **changes))


VALID_JOINS = [signed_join(index) for index in range(len(FLEET))]


def verify_roster(joins: Sequence[wire.Sealed], run: Run = RUN) -> Roster:
    """Sign a roster of these joins as the leader, and read it as a follower does."""
    return read_roster(sign_roster(run, joins, LEADER, BALLOT, HEAD), run, HEAD.state_digest)


def participant_in(join: wire.Sealed) -> Participant:
    _, participant = read_join(join, RUN)
    return participant


def run_with_cap(cap_percent: int) -> Run:
    """Return a run in which no member may have more than this share of a mean's weight."""
    return Run(replace(RUN.charter, weights=replace(RUN.charter.weights, cap_percent=cap_percent)))


def test_participants_are_sorted_regardless_of_the_order_of_joins() -> None:
    roster = verify_roster(VALID_JOINS)
    reversed_roster = verify_roster(VALID_JOINS[::-1])

    assert list(roster.peers) == sorted(peer.peer_id for peer in FLEET)
    assert {participant.member for participant in roster.participants} == {"m0", "m1", "m2"}
    assert reversed_roster.round == roster.round
    assert reversed_roster.ballot == roster.ballot
    assert reversed_roster.participants == roster.participants
    assert reversed_roster.weights == roster.weights


def test_member_with_more_peers_and_tokens_stays_within_the_cap() -> None:
    run = run_with_cap(50)
    joins = [
        wire.seal(peer, replace(make_join(run, HEAD, peer, BALLOT, member=member), tokens=tokens))
        for peer, member, tokens in zip(FLEET, (0, 1, 1), (1, 10, 100), strict=True)
    ]

    roster = verify_roster(joins, run)

    weight_of_member_1 = sum(roster.weights[roster.index[peer.peer_id]] for peer in FLEET[1:])
    assert Fraction(weight_of_member_1, sum(roster.weights)) <= Fraction(1, 2)


def test_two_members_cannot_keep_a_cap_below_one_half() -> None:
    run = run_with_cap(40)
    joins = [wire.seal(peer, make_join(run, HEAD, peer, BALLOT, member=index)) for index, peer in enumerate(FLEET[:2])]

    with pytest.raises(ProtocolError, match="cap"):
        verify_roster(joins, run)


def test_duplicate_join_is_refused() -> None:
    with pytest.raises(ProtocolError, match="twice"):
        verify_roster([signed_join(0), signed_join(0)])


def test_empty_roster_is_refused() -> None:
    with pytest.raises(ProtocolError, match="0 peers"):
        verify_roster([])


def test_roster_without_a_dialable_peer_is_refused() -> None:
    with pytest.raises(ProtocolError, match="dialled"):
        verify_roster([signed_join(0, dialable=False)])


def test_roster_with_passports_that_were_never_valid_together_is_refused() -> None:
    """Auditors, and peers that verify a record years later, have no clock but the passports themselves."""

    def join_with_passport(index: int, *, issued_s: int, expires_s: int) -> wire.Sealed:
        peer = FLEET[index].peer_id
        passport = issue(MEMBER_KEYS[index], RUN.charter, peer, "DE", CREATED_S + expires_s, CREATED_S + issued_s)
        return signed_join(index, passport=encode_passport(passport))

    # A passport is valid from five minutes before it was issued, to allow for wrong clocks.
    early = join_with_passport(0, issued_s=1000, expires_s=5000)
    overlapping = join_with_passport(1, issued_s=5000, expires_s=9000)
    too_late = join_with_passport(1, issued_s=5300, expires_s=9000)

    assert len(verify_roster([early, overlapping]).participants) == 2
    with pytest.raises(ProtocolError, match="expired before another one in it began"):
        verify_roster([early, too_late])


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("round", 2),
        ("round", 0),
        ("round", -1),
        ("ballot", ballot_led_by(LEADER, attempt=2)),
        ("ballot", ballot_led_by(FLEET[1])),
        ("base_digest", bytes(32)),
        ("run_id", "0" * 64),
        ("passport", b""),
        ("passport", b"{}"),
        ("tokens", -1),
        ("tokens", 2**63),
        ("tokens", wire.MAX_ROUND + 1),
    ],
)
def test_a_join_for_something_else_or_out_of_range_is_refused(field: str, value: Any) -> None:
    invalid = signed_join(1, **{field: value})

    with pytest.raises(ProtocolError):
        verify_roster([signed_join(0), invalid])


@pytest.mark.parametrize(
    "forged",
    [
        pytest.param(replace(signed_join(1), author=FLEET[2].peer_id), id="another author"),
        pytest.param(replace(signed_join(1), signature=bytes(64)), id="signature of zeros"),
        pytest.param(replace(signed_join(1), signature=b""), id="no signature"),
        pytest.param(signed_join(1, signer=STRANGER), id="signed by a stranger"),
    ],
)
def test_a_forged_signature_is_refused(forged: wire.Sealed) -> None:
    with pytest.raises(ProtocolError):
        verify_roster([signed_join(0), forged])


def test_the_passport_must_be_the_authors_own() -> None:
    join = signed_join(1, passport=issue_passport(RUN, FLEET[2], member=2))

    with pytest.raises(ProtocolError, match="wrong_peer"):
        participant_in(join)


def test_a_stranger_needs_a_members_passport_for_this_run() -> None:
    other_run = Run(replace(RUN.charter, members=RUN.charter.members[3:]))
    with_foreign_passport = signed_join(1, signer=STRANGER, passport=issue_passport(other_run, STRANGER, member=5))
    with_valid_passport = signed_join(1, signer=STRANGER, passport=issue_passport(RUN, STRANGER, member=5))

    with pytest.raises(ProtocolError, match="wrong_run"):
        participant_in(with_foreign_passport)
    assert participant_in(with_valid_passport).member == "m5"


def test_roster_must_be_signed_by_the_leader_of_its_ballot() -> None:
    signed_by_follower = sign_roster(RUN, VALID_JOINS, FLEET[1], BALLOT, HEAD)

    with pytest.raises(ProtocolError, match="leader"):
        read_roster(signed_by_follower, RUN, HEAD.state_digest)


def test_roster_must_start_from_the_readers_state() -> None:
    with pytest.raises(ProtocolError, match="base"):
        read_roster(make_signed_roster(RUN, HEAD, FLEET, BALLOT), RUN, base_digest=bytes(32))


def unsigned_roster(contributes: Sequence[bool]) -> Roster:
    """Return a roster with one participant for each flag. Three members take turns at owning them."""
    participants = tuple(
        Participant(PeerId(f"p{index:03}"), f"m{index % 3}", "eu", contributes=flag, dialable=True, tokens=0)
        for index, flag in enumerate(contributes)
    )
    return Roster(1, BALLOT, participants, weights=(1,) * len(participants))


@given(contributes=st.lists(st.booleans(), min_size=1, max_size=40), data=st.data())
def test_bitmaps_round_trip_and_name_only_contributors(contributes: list[bool], data: st.DataObject) -> None:
    roster = unsigned_roster(contributes)
    indices = data.draw(st.sets(st.integers(0, len(contributes) - 1)))

    bitmap = roster.bitmap(indices)

    assert len(bitmap) == (len(contributes) + 7) // 8
    if all(contributes[index] for index in indices):
        assert set(roster.contributors(bitmap)) == indices
        assert roster.members_in(bitmap) == len({roster.participants[index].member for index in indices})
    else:
        with pytest.raises(ProtocolError):
            roster.contributors(bitmap)


@settings(deadline=None)
@given(participants=st.integers(1, 20), bitmap=st.binary(max_size=5))
def test_any_bitmap_names_existing_participants_or_is_refused(participants: int, bitmap: bytes) -> None:
    roster = unsigned_roster(contributes=[True] * participants)

    try:
        indices = roster.contributors(bitmap)
    except ProtocolError:
        return

    assert all(0 <= index < participants for index in indices)
    assert roster.bitmap(set(indices)) == bitmap


@pytest.mark.parametrize("rate_bps", [-1, MAX_BPS + 1])
def test_impossible_rate_is_refused(rate_bps: int) -> None:
    for join in (signed_join(1, up_bps=rate_bps), signed_join(1, down_bps=rate_bps)):
        with pytest.raises(ProtocolError, match="impossible rate"):
            participant_in(join)


def test_extreme_but_possible_rates_are_kept() -> None:
    participant = participant_in(signed_join(1, up_bps=MAX_BPS, down_bps=7))

    assert participant.up_bps == MAX_BPS
    assert participant.down_bps == 7


def test_roster_deadline_is_the_median_of_the_claimed_deadlines() -> None:
    joins = [signed_join(0, reduce_s=3.0), signed_join(1, reduce_s=2.0), signed_join(2, reduce_s=1e9)]

    assert verify_roster(joins).reduce_s == 3.0


@pytest.mark.parametrize("reduce_s", [-1.0, float("nan"), float("inf")])
def test_impossible_deadline_is_refused(reduce_s: float) -> None:
    with pytest.raises(ProtocolError, match="impossible deadline"):
        participant_in(signed_join(1, reduce_s=reduce_s))


@pytest.mark.parametrize("wanted_round_s", [-1.0, float("nan"), float("inf")])
def test_impossible_length_of_a_round_is_refused(wanted_round_s: float) -> None:
    with pytest.raises(ProtocolError, match="impossible length of a round"):
        participant_in(signed_join(1, wanted_round_s=wanted_round_s))


@given(
    peers=st.lists(st.tuples(st.sampled_from(("m0", "m1", "m2")), st.sampled_from(("eu", "asia"))), max_size=8),
    min_members=st.integers(1, 3),
)
def test_mean_may_cross_borders_if_each_region_in_it_has_enough_members(
    peers: list[tuple[str, str]], min_members: int
) -> None:
    participants = tuple(
        Participant(PeerId(f"p{index}"), member, region, contributes=True, dialable=True, tokens=0)
        for index, (member, region) in enumerate(peers)
    )
    roster = Roster(1, BALLOT, participants, weights=(1,) * len(participants))
    members_by_region: dict[str, set[str]] = {}
    for member, region in peers:
        members_by_region.setdefault(region, set()).add(member)

    may_cross = roster.may_cross(range(len(participants)), min_members)

    assert may_cross == all(len(members) >= min_members for members in members_by_region.values())


def test_result_digest_tells_apart_where_the_contributors_end_and_the_data_begin() -> None:
    digests = {result_digest(b"a", b"bc"), result_digest(b"ab", b"c"), result_digest(b"", b"abc")}

    assert len(digests) == 3


def test_cached_roster_is_reused_but_still_checked_against_base_run_and_signature() -> None:
    signed = sign_roster(RUN, VALID_JOINS, LEADER, BALLOT, HEAD)
    equal_copy = replace(signed, payload=bytes(bytearray(signed.payload)))

    assert read_roster(signed, RUN, HEAD.state_digest) is read_roster(equal_copy, RUN, HEAD.state_digest)

    with pytest.raises(ProtocolError, match="base"):
        read_roster(signed, RUN, base_digest=bytes(32))
    with pytest.raises(ProtocolError, match="another run"):
        read_roster(signed, Run(legacy_charter(genesis=3, members=7)), HEAD.state_digest)
    with pytest.raises(ProtocolError, match="signature"):
        read_roster(replace(signed, signature=bytes(64)), RUN, HEAD.state_digest)


def test_cached_join_is_reused_but_a_changed_byte_is_refused() -> None:
    join = signed_join(1)
    equal_copy = wire.Sealed(join.author, join.payload, join.signature)
    changed_payload = bytearray(join.payload)
    changed_payload[-1] ^= 1

    assert read_join(join, RUN) is read_join(equal_copy, RUN)
    with pytest.raises(ProtocolError, match="signature"):
        read_join(replace(join, payload=bytes(changed_payload)), RUN)


def test_contributor_lookups_are_repeatable_for_good_and_bad_bitmaps() -> None:
    roster = verify_roster(VALID_JOINS)
    bitmap = roster.bitmap((0, 2))
    bitmap_of_a_fourth_peer = bytes([0b1000])

    # The second pass reads the roster's cache.
    for _ in range(2):
        assert roster.contributors(bitmap) == (0, 2)
        assert roster.members_in(bitmap) == 2
        with pytest.raises(ProtocolError, match="contributes nothing"):
            roster.contributors(bitmap_of_a_fourth_peer)
