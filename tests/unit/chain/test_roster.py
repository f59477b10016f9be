"""Tests of roster verification: the leader signs the roster, each peer signs its join, and all joins must match."""

from fractions import Fraction

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.joins import read_join
from swarm.chain.participant import MAX_BPS, Participant
from swarm.chain.roster import Roster, read_roster, result_digest
from swarm.chain.run import Run
from swarm.charter.passport import encode as encode_passport
from swarm.charter.passport import issue
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity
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
BALLOT = ballot_led_by(FLEET[0])


def good_join(number: int) -> wire.Join:
    return make_join(RUN, HEAD, FLEET[number], BALLOT, member=number)


def read(*joins: wire.Sealed, run: Run = RUN) -> Roster:
    return read_roster(sign_roster(run, joins, FLEET[0], BALLOT, HEAD), run, HEAD.state_digest)


def test_participants_are_sorted_regardless_of_the_order_of_joins() -> None:
    joins = [wire.seal(one, good_join(number)) for number, one in enumerate(FLEET)]
    there = read(*joins)
    back = read(*reversed(joins))
    assert (there.round, there.ballot, there.participants, there.weights) == (
        back.round,
        back.ballot,
        back.participants,
        back.weights,
    )
    assert list(there.peers) == sorted(one.peer_id for one in FLEET)
    assert {participant.member for participant in there.participants} == {"m0", "m1", "m2"}


def test_weights_keep_the_cap_and_ignore_claims_under_the_uniform_policy() -> None:
    charter = small_charter()
    capped = Run(msgspec.structs.replace(charter, weights=msgspec.structs.replace(charter.weights, cap_percent=50)))
    joins = []
    for number, one in enumerate(FLEET):
        member = min(number, 1)  # the second member has two peers
        join = make_join(capped, HEAD, one, BALLOT, member=member)
        joins.append(wire.seal(one, msgspec.structs.replace(join, tokens=10**number)))
    roster = read(*joins, run=capped)
    of_second = sum(
        w for w, participant in zip(roster.weights, roster.participants, strict=True) if participant.member == "m1"
    )
    assert Fraction(of_second, sum(roster.weights)) <= Fraction(1, 2)


def test_a_cap_that_this_roster_cannot_keep_is_refused() -> None:
    charter = small_charter()
    capped = Run(msgspec.structs.replace(charter, weights=msgspec.structs.replace(charter.weights, cap_percent=40)))
    joins = [wire.seal(one, make_join(capped, HEAD, one, BALLOT, member=n)) for n, one in enumerate(FLEET[:2])]
    with pytest.raises(ProtocolError, match="cap"):
        read(*joins, run=capped)


def test_duplicate_join_is_refused() -> None:
    sealed = wire.seal(FLEET[0], good_join(0))
    with pytest.raises(ProtocolError, match="twice"):
        read(sealed, sealed)


def test_an_empty_roster_and_one_nobody_can_dial_are_refused() -> None:
    with pytest.raises(ProtocolError, match="0 peers"):
        read()
    with pytest.raises(ProtocolError, match="dialled"):
        read(wire.seal(FLEET[0], msgspec.structs.replace(good_join(0), dialable=False)))


def test_roster_with_passports_that_were_never_valid_together_is_refused() -> None:
    """Auditors, and peers that verify a record years later, have no clock but the passports themselves."""

    def timed(number: int, begins_s: int, ends_s: int) -> wire.Sealed:
        peer = FLEET[number].peer_id
        signed = issue(MEMBER_KEYS[number], RUN.charter, peer, "DE", CREATED_S + ends_s, CREATED_S + begins_s)
        passport = msgspec.structs.replace(good_join(number), passport=encode_passport(signed))
        return wire.seal(FLEET[number], passport)

    assert len(read(timed(0, 1000, 5000), timed(1, 5000, 9000)).participants) == 2, "five minutes for wrong clocks"
    with pytest.raises(ProtocolError, match="expired before another one in it began"):
        read(timed(0, 1000, 5000), timed(1, 5300, 9000))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("round", 2),
        ("round", 0),
        ("round", -1),
        ("ballot", ballot_led_by(FLEET[0], 2)),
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
def test_a_join_for_something_else_or_out_of_range_is_refused(field: str, value: object) -> None:
    invalid = wire.seal(FLEET[1], msgspec.structs.replace(good_join(1), **{field: value}))
    with pytest.raises(ProtocolError):
        read(wire.seal(FLEET[0], good_join(0)), invalid)


def test_a_forged_signature_is_refused() -> None:
    sealed = wire.seal(FLEET[1], good_join(1))
    forged = (
        msgspec.structs.replace(sealed, author=FLEET[2].peer_id),
        msgspec.structs.replace(sealed, signature=bytes(64)),
        msgspec.structs.replace(sealed, signature=b""),
        wire.seal(STRANGER, good_join(1)),
    )
    for one in forged:
        with pytest.raises(ProtocolError):
            read(wire.seal(FLEET[0], good_join(0)), one)


def test_the_passport_must_be_the_authors_own() -> None:
    borrowed = msgspec.structs.replace(good_join(1), passport=issue_passport(RUN, FLEET[2], member=2))
    with pytest.raises(ProtocolError, match="wrong_peer"):
        read_join(wire.seal(FLEET[1], borrowed), RUN)


def test_a_stranger_is_refused_and_one_with_a_members_passport_is_not() -> None:
    outsider = Run(msgspec.structs.replace(RUN.charter, members=RUN.charter.members[3:]))
    foreign = msgspec.structs.replace(good_join(1), passport=issue_passport(outsider, STRANGER, member=5))
    with pytest.raises(ProtocolError, match="wrong_run"):
        read_join(wire.seal(STRANGER, foreign), RUN)
    welcome = msgspec.structs.replace(good_join(1), passport=issue_passport(RUN, STRANGER, member=5))
    assert read_join(wire.seal(STRANGER, welcome), RUN)[1].member == "m5"


def test_roster_must_be_signed_by_the_leader_of_its_ballot() -> None:
    joins = [wire.seal(one, good_join(number)) for number, one in enumerate(FLEET)]
    with pytest.raises(ProtocolError, match="leader"):
        read_roster(sign_roster(RUN, joins, FLEET[1], BALLOT, HEAD), RUN, HEAD.state_digest)
    good = make_signed_roster(RUN, HEAD, FLEET, BALLOT)
    with pytest.raises(ProtocolError, match="base"):
        read_roster(good, RUN, bytes(32))


def made_roster(*, contributes: tuple[bool, ...]) -> Roster:
    participants = tuple(
        Participant(PeerId(f"p{n:03}"), f"m{n % 3}", "eu", does, True, 0) for n, does in enumerate(contributes)
    )
    return Roster(1, BALLOT, participants, (1,) * len(participants))


@given(contributes=st.lists(st.booleans(), min_size=1, max_size=40), data=st.data())
def test_bitmaps_round_trip_and_name_only_contributors(contributes: list[bool], data: st.DataObject) -> None:
    roster = made_roster(contributes=tuple(contributes))
    chosen = data.draw(st.sets(st.integers(0, len(contributes) - 1)))
    bitmap = roster.bitmap(chosen)
    assert len(bitmap) == (len(contributes) + 7) // 8
    if all(contributes[number] for number in chosen):
        assert set(roster.contributors(bitmap)) == chosen
        assert roster.members_in(bitmap) == len({number % 3 for number in chosen})
    else:
        with pytest.raises(ProtocolError):
            roster.contributors(bitmap)


@settings(deadline=None)
@given(participants=st.integers(1, 20), bitmap=st.binary(max_size=5))
def test_any_bitmap_names_existing_participants_or_is_refused(participants: int, bitmap: bytes) -> None:
    roster = made_roster(contributes=(True,) * participants)
    try:
        numbers = roster.contributors(bitmap)
    except ProtocolError:
        return
    assert all(0 <= number < participants for number in numbers)
    assert roster.bitmap(set(numbers)) == bitmap


def test_impossible_rate_is_refused() -> None:
    for field in ("up_bps", "down_bps"):
        for value in (-1, MAX_BPS + 1):
            invalid = wire.seal(FLEET[1], msgspec.structs.replace(good_join(1), **{field: value}))
            with pytest.raises(ProtocolError, match="impossible rate"):
                read_join(invalid, RUN)
    kept = wire.seal(FLEET[1], msgspec.structs.replace(good_join(1), up_bps=MAX_BPS, down_bps=7))
    participant = read_join(kept, RUN)[1]
    assert (participant.up_bps, participant.down_bps) == (MAX_BPS, 7)


def test_roster_deadline_is_the_median_of_the_claimed_deadlines() -> None:
    waits_s = (3.0, 2.0, 1e9)  # the last claim is an outlier
    joins = [
        wire.seal(FLEET[number], msgspec.structs.replace(good_join(number), reduce_s=wait_s))
        for number, wait_s in enumerate(waits_s)
    ]
    assert read(*joins).reduce_s == 3.0
    for nonsense in (-1.0, float("nan"), float("inf")):
        invalid = wire.seal(FLEET[1], msgspec.structs.replace(good_join(1), reduce_s=nonsense))
        with pytest.raises(ProtocolError, match="impossible deadline"):
            read_join(invalid, RUN)


@given(
    members=st.lists(st.tuples(st.sampled_from(("m0", "m1", "m2")), st.sampled_from(("eu", "asia"))), max_size=8),
    least=st.integers(1, 3),
)
def test_mean_may_cross_borders_if_each_region_in_it_has_enough_members(
    members: list[tuple[str, str]], least: int
) -> None:
    participants = tuple(
        Participant(PeerId(f"p{n}"), member, region, True, True, 0) for n, (member, region) in enumerate(members)
    )
    roster = Roster(1, BALLOT, participants, (1,) * len(participants))
    of_region = {region: {m for m, where in members if where == region} for _, region in members}
    assert roster.may_cross(range(len(participants)), least) == all(len(found) >= least for found in of_region.values())


def test_result_digest_binds_the_contributors() -> None:
    assert len({result_digest(*pair) for pair in ((b"a", b"bc"), (b"ab", b"c"), (b"", b"abc"))}) == 3


def test_cached_roster_is_reused_but_still_checked_against_base_run_and_signature() -> None:
    joins = [wire.seal(one, good_join(number)) for number, one in enumerate(FLEET)]
    sealed = sign_roster(RUN, joins, FLEET[0], BALLOT, HEAD)
    again = wire.Sealed(sealed.author, bytes(bytearray(sealed.payload)), sealed.signature)
    assert read_roster(sealed, RUN, HEAD.state_digest) is read_roster(again, RUN, HEAD.state_digest)
    with pytest.raises(ProtocolError, match="base"):
        read_roster(sealed, RUN, bytes(32))
    with pytest.raises(ProtocolError, match="another run"):
        read_roster(sealed, Run(make_charter(3, members=7)), HEAD.state_digest)
    forged = wire.Sealed(sealed.author, sealed.payload, bytes(64))
    with pytest.raises(ProtocolError, match="signature"):
        read_roster(forged, RUN, HEAD.state_digest)


def test_cached_join_is_reused_but_a_changed_byte_is_refused() -> None:
    sealed = wire.seal(FLEET[1], good_join(1))
    assert read_join(sealed, RUN) is read_join(wire.Sealed(*msgspec.structs.astuple(sealed)), RUN)
    changed = bytearray(sealed.payload)
    changed[-1] ^= 1
    with pytest.raises(ProtocolError, match="signature"):
        read_join(wire.Sealed(sealed.author, bytes(changed), sealed.signature), RUN)


def test_contributor_lookups_are_repeatable_for_good_and_bad_bitmaps() -> None:
    roster = read(*(wire.seal(one, good_join(number)) for number, one in enumerate(FLEET)))
    bitmap = roster.bitmap((0, 2))
    assert roster.contributors(bitmap) == roster.contributors(bytes(bitmap)) == (0, 2)
    assert roster.members_in(bitmap) == roster.members_in(bitmap) == 2
    for _ in range(2):
        with pytest.raises(ProtocolError, match="contributes nothing"):
            roster.contributors(bytes([0b1000]))
