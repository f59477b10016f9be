"""Tests of the compact forms that keep a public run's records small, and that a leader cannot abuse them.

A roster normally holds each peer's signed join. For volunteers, the leader may write a compact entry instead, which is
unsigned and travels in the field `short_seats`. Voters, members' peers and peers with a privacy budget stay signed.
A compact value stores repeated bitmaps of contributors only once.
"""

import math
import struct
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.compact_entries import (
    COMPACT_ENTRY_BYTES,
    allows_compact_entries,
    matches_join,
    pack_entries,
    unpack_entries,
)
from swarm.chain.joins import read_join
from swarm.chain.participant import Participant
from swarm.chain.position import check_batch
from swarm.chain.records import Record, Value, pack_value
from swarm.chain.run import Run
from swarm.charter.epochs import apply_record_documents
from swarm.charter.manifest import Admission, Quorum
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.sovereignty.privacy import Spent
from swarm.storage.tokens import TokensOnRecord
from tests.governing import make_revocation
from tests.long import LONG
from tests.simulation import MEMBER_KEYS, REGIONS, peer_identity
from tests.unit.chain.compact_rosters import RUN, RoundBuilder
from tests.unit.chain.samples import issue_passport

VOTERS = 3


def second_round(peers: int) -> RoundBuilder:
    """Return a builder for round 2, the first in which a whole committee votes."""
    return RoundBuilder(peers, after=RoundBuilder(peers).commit())


@pytest.mark.parametrize(("peers", "max_bytes"), [(50, 17_000), pytest.param(1000, 85_000, marks=LONG)])
def test_a_record_of_240_chunks_is_short(peers: int, max_bytes: int) -> None:
    builder = second_round(peers)

    record = builder.record()

    assert len(record) < max_bytes
    assert len(builder.position.verify(RUN, record).roster.participants) == peers


def as_compact(participant: Participant) -> Participant:
    """Return what remains of a sample join in a compact entry: its numbers as float32, and nothing of its passport."""
    return replace(
        participant,
        up_bps=20_000_000,
        down_bps=100_000_000,
        reduce_s=pytest.approx(participant.reduce_s),
        tokens_per_s=pytest.approx(participant.tokens_per_s),
        passport=None,
        valid_from_s=0.0,
        expires_s=math.inf,
        is_compact=True,
    )


def test_compact_entry_matches_the_join() -> None:
    builder = RoundBuilder(peers=20)
    builder.joins[7] = builder.make_join(
        7, contributes=False, is_auxiliary=True, leaves=True, is_part_time=True, held_out=None
    )

    roster = builder.verify_roster(builder.roster_message())

    assert len(roster.signed.participants) == VOTERS
    for join in builder.joins:
        entry = roster.participants[roster.index[join.participant.peer]]
        if entry.is_compact:
            assert entry == as_compact(join.participant)
            assert matches_join(entry, join.participant)
        else:
            assert entry == join.participant
        assert not matches_join(replace(entry, tokens=1), join.participant)


def test_compact_value_round_trips_with_the_service_of_absent_peers() -> None:
    """A value lists the service of each peer, which counts the rounds in which it has helped."""
    builder = RoundBuilder(peers=20, after=second_round(peers=20).commit())
    builder.joins = [join for join in builder.joins if join.participant.dialable]

    value = builder.value(builder.roster_message())

    assert len(value.service) == 20
    assert wire.decode(pack_value(value), Value) == value


def test_tokens_of_compact_entries_count_towards_the_runs_total() -> None:
    builder = RoundBuilder(peers=12)
    tokens_on_record = TokensOnRecord(RUN.charter, load_record=lambda _: builder.record())

    total = tokens_on_record.at(round_number=1, digest=builder.commit().digest)

    assert total == sum(join.participant.tokens for join in builder.joins)


@pytest.mark.parametrize(
    "fields",
    [{"bitmap_of": (10,)}, {"bitmap_of": (-1,)}, {"seated_service": (1, 2)}],
    ids=["index past the ten bitmaps", "negative bitmap index", "service of only two participants"],
)
def test_inconsistent_compact_forms_are_refused(fields: dict[str, object]) -> None:
    builder = RoundBuilder(peers=12)
    valid = pack_value(builder.value(builder.roster_message()))

    with pytest.raises(ProtocolError, match="a value with"):
        builder.position.read(RUN, wire.with_fields(valid, **fields))


def test_joins_of_members_and_joins_with_privacy_statements_stay_signed() -> None:
    builder = RoundBuilder(peers=12)
    spent = Spent(
        "sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0, steps=3, accountant="any"
    )
    builder.joins[3] = builder.make_join(3, passport=issue_passport(RUN, peer_identity(3)))
    builder.joins[4] = builder.make_join(4, privacy=spent, is_part_time=True)

    roster = builder.verify_roster(builder.roster_message())

    assert {peer_identity(3).peer_id, peer_identity(4).peer_id} < set(roster.signed.peers)


def with_join_made_compact(message: wire.Roster, join: wire.Sealed) -> wire.Roster:
    _, participant = read_join(join, RUN)
    other_joins = tuple(other for other in message.joins if other != join)
    return msgspec.structs.replace(
        message, joins=other_joins, short_seats=message.short_seats + pack_entries([participant])
    )


def test_voter_of_this_round_or_the_next_cannot_have_a_compact_entry() -> None:
    """The volunteers with signed joins become voters through round 1, and vote in round 2."""
    first = RoundBuilder(peers=12)
    second = second_round(peers=12)
    assert len(second.position.voter_set.passports) == VOTERS

    for builder in (first, second):
        honest = builder.roster_message()
        volunteers_joins = [join for join in honest.joins if join.author != peer_identity(0).peer_id]
        for join in volunteers_joins:
            with pytest.raises(ProtocolError, match="lacks the signed join of a voter"):
                builder.position.verify(RUN, builder.record(with_join_made_compact(honest, join)))


def test_duplicate_compact_entry_is_refused() -> None:
    builder = RoundBuilder(peers=12)
    honest = builder.roster_message()
    first_entry = honest.short_seats[:COMPACT_ENTRY_BYTES]

    with pytest.raises(ProtocolError, match="twice"):
        builder.verify_roster(msgspec.structs.replace(honest, short_seats=honest.short_seats + first_entry))


def test_compact_entry_of_a_banned_peer_is_refused() -> None:
    entries = RoundBuilder(peers=12).roster_message().short_seats
    banned = unpack_entries(entries, RUN)[0].peer
    ban = make_revocation(RUN.id, banned, signers=MEMBER_KEYS[:1])
    run_with_ban = RUN.under(apply_record_documents(RUN.rules, [ban], round_number=1))

    with pytest.raises(ProtocolError, match=f"{banned}, which may not take part"):
        unpack_entries(entries, run_with_ban)


# Where an entry's fields begin, after the 32 bytes of the peer's public key.
OFFSETS = {"flags": 32, "tokens": 33, "up_bps": 41, "down_bps": 45, "reduce_s": 49, "tokens_per_s": 53, "held_out": 57}


def assert_entry_is_refused(offset: int, patch: bytes) -> None:
    """Check that a volunteer's entry is refused once it is overwritten with `patch` at `offset`."""
    valid = pack_entries([RoundBuilder(peers=2).joins[1].participant])
    with pytest.raises(ProtocolError, match="compact entr"):
        unpack_entries(valid[:offset] + patch + valid[offset + len(patch) :], RUN)


@pytest.mark.parametrize(
    ("offset", "patch"),
    [
        pytest.param(OFFSETS["flags"], b"\x40", id="unknown flag"),
        pytest.param(OFFSETS["flags"], b"\x05", id="auxiliary peer that contributes"),
        pytest.param(OFFSETS["tokens"], b"\xff" * 8, id="too many tokens"),
        pytest.param(OFFSETS["held_out"], struct.pack("<d", 1e9), id="huge loss"),
        pytest.param(COMPACT_ENTRY_BYTES, b"\0", id="trailing byte"),
    ],
)
def test_compact_entry_has_the_same_limits_as_a_join(offset: int, patch: bytes) -> None:
    assert_entry_is_refused(offset, patch)


@pytest.mark.parametrize("field", ["up_bps", "down_bps", "reduce_s", "tokens_per_s"])
@pytest.mark.parametrize("value", [math.nan, -1.0, 1e30])
def test_compact_entry_with_an_impossible_rate_or_duration_is_refused(field: str, value: float) -> None:
    assert_entry_is_refused(OFFSETS[field], struct.pack("<f", value))


@pytest.mark.parametrize(
    "changes",
    [{"regions": REGIONS}, {"admission": Admission(kind="member")}, {"quorum": Quorum(kind="majority")}],
    ids=["several regions", "no volunteers", "everybody votes"],
)
def test_other_runs_take_signed_joins_only(changes: dict[str, object]) -> None:
    other_run = Run(msgspec.structs.replace(RUN.charter, **changes))

    assert allows_compact_entries(RUN)
    assert not allows_compact_entries(other_run)
    with pytest.raises(ProtocolError, match="signed joins only"):
        unpack_entries(RoundBuilder(peers=12).roster_message().short_seats, other_run)


def with_extra_vote(encoded: bytes, author: Identity, term: int) -> bytes:
    record = wire.decode(encoded, Record)
    vote = wire.decode(record.votes[0].payload, wire.Vote)
    ballot = wire.Ballot(attempt=1, leader=author.peer_id, term=term)
    extra_vote = wire.seal(author, msgspec.structs.replace(vote, ballot=ballot))
    return wire.encode(Record(record.value, (*record.votes, extra_vote)))


def with_value_field_twice(encoded: bytes) -> bytes:
    # The first byte of a small msgpack map counts its fields.
    header = bytes([encoded[0] + 1])
    return header + msgspec.msgpack.encode("value") + msgspec.msgpack.encode(bytes(999)) + encoded[1:]


@pytest.mark.parametrize("addition", ["a stranger's vote", "a vote of a later term", "a field twice"])
def test_source_peer_cannot_add_anything_to_a_record(addition: str) -> None:
    """Peers keep a record's exact bytes, and read from its votes how often the founders have restarted the run."""
    builder = second_round(peers=12)
    record = builder.record()
    next_record = RoundBuilder(peers=12, after=builder.commit()).record()
    position, _ = check_batch(RUN, builder.position, [record, next_record])
    assert position.round == 3

    if addition == "a stranger's vote":
        padded = with_extra_vote(record, peer_identity(99), term=0)
    elif addition == "a vote of a later term":
        first_voter = wire.decode(record, Record).votes[0].author
        padded = with_extra_vote(record, builder.keys[first_voter], term=1)
    else:
        padded = with_value_field_twice(record)

    for batch in ([padded], [padded, next_record]):
        with pytest.raises(ProtocolError, match="a record"):
            check_batch(RUN, builder.position, batch)
