"""Adding a field to a signed, sent or stored type leaves the encoding of earlier values unchanged, byte for byte."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from peers.provenance.subjects import Subject
from swarm.chain.records import Record, Value, with_roster, without_roster
from swarm.chain.run import Run
from swarm.charter import passport
from swarm.charter.amendment import Amendment, amendment_bytes
from swarm.charter.files import decode_toml, encode_toml
from swarm.charter.manifest import Charter, Reduce
from swarm.charter.needs import with_needs
from swarm.charter.revocation import Revocation, revocation_bytes
from swarm.charter.signing import SignedCharter, canonical_bytes, run_id
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.sovereignty.signed import TreeHead
from swarm.versioning import serialization
from tests.unit.chain.samples import make_chain, small_charter
from tests.unit.charter import samples
from tests.unit.charter.restarts import VALID_RESTART as RESTART

MADE = make_chain(Run(small_charter()), 1)[0]
VALUE = wire.decode(MADE.encoded, Value)
REQUIRED = [field for field in msgspec.structs.fields(Value) if field.required]
ROSTER = wire.decode(VALUE.roster.payload, wire.Roster)
JOIN = wire.decode(ROSTER.joins[0].payload, wire.Join)
RECORD = wire.decode(MADE.record, Record)
CHARTER = samples.charter()
PASSPORT = passport.issue(
    samples.ADA, CHARTER, samples.PEERS[0].peer_id, "DE", samples.EXPIRES_S, samples.CREATED_S
).payload
REVOCATION = Revocation(run_id="a" * 64, key=samples.ADA.peer_id, reason="lost its disk")
AMENDMENT = Amendment(run_id="a" * 64, epoch=1, previous="a" * 64, from_round=3, charter=CHARTER, reason="a longer run")
HEAD = TreeHead("a" * 64, 3, b"r" * 32, 7, 1.5)

KINDS: list[tuple[msgspec.Struct, Callable[[Any], bytes]]] = [
    (CHARTER, canonical_bytes),
    (PASSPORT, passport.encode_payload),
    (AMENDMENT, amendment_bytes),
    (REVOCATION, revocation_bytes),
    (RESTART, serialization.to_canonical),
    (msgspec.structs.replace(JOIN, release=""), wire.encode),
    (ROSTER, wire.encode),
    (Value(**{field.name: getattr(VALUE, field.name) for field in REQUIRED}), wire.encode),
    (RECORD, wire.encode),
    (HEAD, serialization.to_msgpack),
    (Subject("model.safetensors", {"sha256": "a" * 64}), serialization.to_json),
]


def grown(value: msgspec.Struct, **more: object) -> Any:
    """Return the same value as a subtype with one more field, `newer`, as the next release might define it."""
    kind = type(value)
    wider = msgspec.defstruct(
        kind.__name__, [("newer", int, 0)], bases=(kind,), module=kind.__module__, frozen=True, kw_only=True
    )
    return wider(**{field: getattr(value, field) for field in kind.__struct_fields__}, **more)


@pytest.mark.parametrize(("value", "encode"), KINDS, ids=lambda each: type(each).__name__)
def test_new_field_at_its_default_does_not_change_the_encoding(
    value: msgspec.Struct, encode: Callable[[Any], bytes]
) -> None:
    wider = grown(value)
    assert encode(wider) == encode(value)
    assert encode(grown(value, newer=1)) != encode(value)
    assert serialization.required_release(wider) == serialization.FIRST_RELEASE
    assert serialization.required_release(grown(value, newer=1)) == serialization.CURRENT_RELEASE


@pytest.mark.parametrize("value", [value for value, _ in KINDS], ids=lambda each: type(each).__name__)
def test_an_older_reader_refuses_a_rule_that_it_does_not_know(value: msgspec.Struct) -> None:
    with pytest.raises(msgspec.ValidationError, match="newer"):
        msgspec.json.decode(serialization.to_json(grown(value, newer=1)), type=type(value))
    assert msgspec.json.decode(serialization.to_json(grown(value)), type=type(value)) == value


def test_unknown_status_fields_of_a_newer_release_are_ignored() -> None:
    status = wire.Status(3, b"", 1, "")
    assert wire.decode(wire.encode(grown(status, newer=1)), wire.Status) == status


def test_a_field_deep_in_a_charter_leaves_its_run_id_alone() -> None:
    wider = msgspec.structs.replace(CHARTER, reduce=grown(CHARTER.reduce))
    assert run_id(wider) == run_id(CHARTER)
    assert run_id(msgspec.structs.replace(CHARTER, reduce=grown(CHARTER.reduce, newer=2))) != run_id(CHARTER)


def test_a_charter_says_which_release_it_needs() -> None:
    assert with_needs(CHARTER) == CHARTER
    assert CHARTER.needs == ""
    newer = msgspec.structs.replace(CHARTER, reduce=grown(CHARTER.reduce, newer=2))
    assert with_needs(newer).needs == serialization.CURRENT_RELEASE
    with pytest.raises(CharterError, match=f'add needs = "{serialization.CURRENT_RELEASE}"'):
        samples.signed_charter(newer, *samples.FOUNDERS)


def test_newer_literal_value_requires_the_release_that_added_it() -> None:
    assert serialization.required_release(Reduce(codec="int4")) == serialization.FIRST_RELEASE
    assert serialization.required_release(Reduce(codec="int2")) == "0.7"
    assert serialization.required_release(Reduce(codec="newer")) == serialization.CURRENT_RELEASE  # type: ignore[arg-type]


def test_removing_and_restoring_a_roster_gives_the_original_bytes() -> None:
    """This is also true for a value of a newer release, whose other fields this release cannot read."""
    newer = grown(VALUE, newer=7)
    brief = without_roster(wire.encode(newer))
    assert with_roster(brief, VALUE.roster) == wire.encode(newer)
    with pytest.raises(ProtocolError, match="newer"):
        wire.decode(brief, Value)


def test_a_reader_of_an_older_release_gets_no_newer_field() -> None:
    observed = wire.Observed(None, 7, serialization.CURRENT_RELEASE)
    assert wire.encode(observed, serialization.FIRST_RELEASE) == msgspec.msgpack.encode(
        {"t": "Observed", "summary": None, "head": 7}
    )
    assert wire.decode(wire.encode(observed), wire.Observed) == observed


def test_a_charter_of_a_later_release_is_refused_by_name() -> None:
    text = encode_toml(SignedCharter(charter=CHARTER)).replace(
        "version = 1\n", 'version = 1\nneeds = "99.1"\nodd = 1\n'
    )
    with pytest.raises(CharterError, match=r"needs Tapestry 99\.1, and this is"):
        decode_toml(text)
    with pytest.raises(CharterError, match="must be a release"):
        decode_toml(text.replace("99.1", "soon"))


def test_charter_round_trips_through_builtin_types() -> None:
    """`Charter` itself has grown. Its content is written field by field, and reads back the same."""
    assert msgspec.convert(serialization.to_builtins(CHARTER), Charter) == CHARTER
