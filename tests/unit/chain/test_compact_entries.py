"""Tests of compact roster entries and compact values: their sizes, and that a leader cannot abuse them."""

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
from swarm.chain.position import check_batch
from swarm.chain.records import Record, Value, pack_value
from swarm.chain.run import Run
from swarm.charter.epochs import apply_record_documents
from swarm.charter.manifest import Admission, Quorum
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.sovereignty.privacy import Spent
from swarm.storage.tokens import TokensOnRecord
from tests.governing import make_revocation
from tests.long import LONG
from tests.simulation import MEMBER_KEYS, REGIONS, peer_identity
from tests.unit.chain.compact_rosters import RUN, RoundBuilder
from tests.unit.chain.samples import issue_passport

SPENT = Spent("sequence", 1.0, 1e-6, 1.0, 1.0, 3, "made up")


@pytest.mark.parametrize(("peers", "most_bytes"), [(50, 17_000), pytest.param(1000, 85_000, marks=LONG)])
def test_a_record_of_240_chunks_is_short(peers: int, most_bytes: int) -> None:
    table = RoundBuilder(peers, RoundBuilder(peers).committed())
    record = table.record()
    assert len(record) < most_bytes
    assert len(table.position.verify(RUN, record).roster.participants) == peers


def test_compact_entry_matches_the_join() -> None:
    table = RoundBuilder(20)
    table.joins[7] = table.join(7, contributes=False, is_auxiliary=True, leaves=True, is_part_time=True, held_out=None)
    roster = table.read(table.listed)
    assert len(roster.signed.participants) == 3
    for _, signed in table.joins:
        participant = roster.participants[roster.index[signed.peer]]
        rates = {"up_bps": 20_000_000, "down_bps": 100_000_000, "reduce_s": pytest.approx(200.1)}
        unproven = {"passport": None, "valid_from_s": 0.0, "expires_s": math.inf, "is_compact": True}
        short = replace(signed, **rates, **unproven, tokens_per_s=pytest.approx(3333.3))
        assert participant == signed or (participant == short and matches_join(participant, signed))
        assert not matches_join(replace(participant, tokens=1), signed)


def test_compact_value_round_trips_and_its_tokens_count() -> None:
    table = RoundBuilder(20, RoundBuilder(20, RoundBuilder(20).committed()).committed())
    table.joins = [join for join in table.joins if join[1].dialable]
    value = table.value(table.listed)
    assert len(value.service) == 20
    assert wire.decode(pack_value(value), Value) == value
    first = RoundBuilder(12)
    tokens = TokensOnRecord(RUN.charter, lambda _: first.record()).at(1, first.committed().digest)
    assert tokens == sum(participant.tokens for _, participant in first.joins)


@pytest.mark.parametrize("forms", [{"bitmap_of": (10,)}, {"bitmap_of": (-1,)}, {"seated_service": (1, 2)}])
def test_inconsistent_compact_forms_are_refused(forms: dict[str, object]) -> None:
    table = RoundBuilder(12)
    with pytest.raises(ProtocolError, match="a value with"):
        table.position.read(RUN, wire.with_fields(pack_value(table.value(table.listed)), **forms))


def test_joins_of_members_and_joins_with_privacy_statements_stay_signed() -> None:
    table = RoundBuilder(12)
    table.joins[3] = table.join(3, passport=issue_passport(RUN, peer_identity(3)))
    table.joins[4] = table.join(4, privacy=SPENT, is_part_time=True)
    assert {peer_identity(3).peer_id, peer_identity(4).peer_id} < set(table.read(table.listed).signed.peers)


def test_voter_of_this_round_or_the_next_cannot_have_a_compact_entry() -> None:
    first = RoundBuilder(12)
    second = RoundBuilder(12, first.committed())
    for table in (first, second):
        listed = table.listed
        for sealed in (sealed for sealed in listed.joins if sealed.author != peer_identity(0).peer_id):
            short = listed.short_seats + pack_entries([read_join(sealed, RUN)[1]])
            lie = msgspec.structs.replace(listed, joins=tuple(set(listed.joins) - {sealed}), short_seats=short)
            with pytest.raises(ProtocolError, match="lacks the signed join of a voter"):
                table.position.verify(RUN, table.record(lie))
    assert len(second.position.voter_set.passports) == 3


def test_duplicate_or_banned_compact_entry_is_refused() -> None:
    table = RoundBuilder(12)
    listed = table.listed
    twice = msgspec.structs.replace(listed, short_seats=listed.short_seats + listed.short_seats[:COMPACT_ENTRY_BYTES])
    with pytest.raises(ProtocolError, match="twice"):
        table.read(twice)
    banned = unpack_entries(listed.short_seats, RUN)[0].peer
    ban = make_revocation(RUN.id, banned, MEMBER_KEYS[:1])
    with pytest.raises(ProtocolError, match=f"{banned}, which may not take part"):
        unpack_entries(listed.short_seats, RUN.under(apply_record_documents(RUN.rules, [ban], 1)))


@pytest.mark.parametrize(
    ("place", "data"),
    [
        (32, b"\x40"),
        (32, b"\x05"),
        (33, b"\xff" * 8),
        *((place, struct.pack("<f", bad)) for place in (41, 45, 49, 53) for bad in (math.nan, -1.0, 1e30)),
        (57, struct.pack("<d", 1e9)),
        (COMPACT_ENTRY_BYTES, b"\0"),
    ],
)
def test_compact_entry_has_the_same_limits_as_a_join(place: int, data: bytes) -> None:
    good = pack_entries([RoundBuilder(2).joins[1][1]])
    with pytest.raises(ProtocolError, match="compact entr"):
        unpack_entries(good[:place] + data + good[place + len(data) :], RUN)


@pytest.mark.parametrize(
    "changes",
    [
        {"regions": REGIONS},
        {"admission": Admission(kind="member")},
        {"quorum": Quorum(kind="majority")},
    ],
)
def test_other_runs_take_signed_joins_only(changes: dict[str, object]) -> None:
    other = Run(msgspec.structs.replace(RUN.charter, **changes))
    assert allows_compact_entries(RUN)
    assert not allows_compact_entries(other)
    with pytest.raises(ProtocolError, match="signed joins only"):
        unpack_entries(RoundBuilder(12).listed.short_seats, other)


@pytest.mark.parametrize("added", ["a stranger's vote", "a vote of a later term", "a field twice"])
def test_source_peer_cannot_add_anything_to_a_record(added: str) -> None:
    """Peers keep a record's very bytes, and read its term from its votes when they start again."""
    table = RoundBuilder(12, RoundBuilder(12).committed())
    good = table.record()
    after = RoundBuilder(12, table.committed()).record()
    record = wire.decode(good, Record)
    vote = wire.decode(record.votes[0].payload, wire.Vote)
    if added == "a field twice":
        bad = bytes([good[0] + 1]) + msgspec.msgpack.encode("value") + msgspec.msgpack.encode(bytes(999)) + good[1:]
    else:
        author = peer_identity(99) if added == "a stranger's vote" else table.keys[record.votes[0].author]
        term = int(added == "a vote of a later term")
        more = wire.seal(author, msgspec.structs.replace(vote, ballot=wire.Ballot(1, author.peer_id, term)))
        bad = wire.encode(Record(record.value, (*record.votes, more)))
    assert check_batch(RUN, table.position, [good, after])[0].round == 3
    for batch in ([bad], [bad, after]):
        with pytest.raises(ProtocolError, match="a record"):
            check_batch(RUN, table.position, batch)
