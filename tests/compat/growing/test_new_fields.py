"""Tests what happens when a later release adds a field to a type that is signed, sent or stored.

A new field is left out of the encoding while it has its default. Earlier values therefore keep their bytes, and with
them their hashes and signatures. A value that uses the new field requires the new release.
"""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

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
from swarm.versioning.serialization import CURRENT_RELEASE, FIRST_RELEASE, required_release
from tests.unit.chain.samples import make_chain, small_charter
from tests.unit.charter import samples
from tests.unit.charter.restarts import VALID_RESTART as RESTART

# One sample of each type. A round's record holds the value that was voted on, which holds the roster and its joins.
FIRST_ROUND = make_chain(Run(small_charter()), 1)[0]
RECORD = wire.decode(FIRST_ROUND.record, Record)
VALUE = wire.decode(FIRST_ROUND.encoded, Value)
ROSTER = wire.decode(VALUE.roster.payload, wire.Roster)
JOIN = wire.decode(ROSTER.joins[0].payload, wire.Join)
CHARTER = samples.charter()
PASSPORT = passport.issue(
    samples.ADA, CHARTER, samples.PEERS[0].peer_id, "DE", samples.EXPIRES_S, samples.CREATED_S
).payload
DIGEST = "a" * 64
REVOCATION = Revocation(run_id=DIGEST, key=samples.ADA.peer_id, reason="lost its disk")
AMENDMENT = Amendment(run_id=DIGEST, epoch=1, previous=DIGEST, from_round=3, charter=CHARTER, reason="a longer run")
LEDGER_HEAD = TreeHead(DIGEST, 3, b"r" * 32, 7, 1.5)


def without_optional_fields(value: Value) -> Value:
    required_names = [field.name for field in msgspec.structs.fields(Value) if field.required]
    return Value(**{name: getattr(value, name) for name in required_names})


SAMPLES_AND_ENCODERS: list[tuple[msgspec.Struct, Callable[[Any], bytes]]] = [
    (CHARTER, canonical_bytes),
    (PASSPORT, passport.encode_payload),
    (AMENDMENT, amendment_bytes),
    (REVOCATION, revocation_bytes),
    (RESTART, serialization.to_canonical),
    (replace(JOIN, release=""), wire.encode),
    (ROSTER, wire.encode),
    (without_optional_fields(VALUE), wire.encode),
    (RECORD, wire.encode),
    (LEDGER_HEAD, serialization.to_msgpack),
    (Subject("model.safetensors", {"sha256": DIGEST}), serialization.to_json),
]
"""Each sample uses only fields that the first release had."""
SAMPLES = [sample for sample, _ in SAMPLES_AND_ENCODERS]
TYPE_NAMES = [type(sample).__name__ for sample in SAMPLES]


def with_new_field(sample: msgspec.Struct, newer: int = 0) -> Any:
    """Return a sample as the next release might define it, with one more field `newer` whose default is 0."""
    old_type = type(sample)
    new_type = msgspec.defstruct(
        old_type.__name__, [("newer", int, 0)], bases=(old_type,), module=old_type.__module__, frozen=True, kw_only=True
    )
    return new_type(**{field: getattr(sample, field) for field in old_type.__struct_fields__}, newer=newer)


@pytest.mark.parametrize(("sample", "encode"), SAMPLES_AND_ENCODERS, ids=TYPE_NAMES)
def test_new_field_at_its_default_does_not_change_the_encoding(
    sample: msgspec.Struct, encode: Callable[[Any], bytes]
) -> None:
    at_default = with_new_field(sample)

    assert encode(at_default) == encode(sample)
    assert required_release(at_default) == FIRST_RELEASE


@pytest.mark.parametrize(("sample", "encode"), SAMPLES_AND_ENCODERS, ids=TYPE_NAMES)
def test_new_field_in_use_is_encoded_and_requires_the_current_release(
    sample: msgspec.Struct, encode: Callable[[Any], bytes]
) -> None:
    in_use = with_new_field(sample, newer=1)

    assert encode(in_use) != encode(sample)
    assert required_release(in_use) == CURRENT_RELEASE


@pytest.mark.parametrize("sample", SAMPLES, ids=TYPE_NAMES)
def test_an_older_reader_refuses_a_new_field_only_if_it_is_in_use(sample: msgspec.Struct) -> None:
    at_default = serialization.to_json(with_new_field(sample))
    in_use = serialization.to_json(with_new_field(sample, newer=1))

    assert msgspec.json.decode(at_default, type=type(sample)) == sample
    with pytest.raises(msgspec.ValidationError, match="newer"):
        msgspec.json.decode(in_use, type=type(sample))


def test_unknown_status_fields_of_a_newer_release_are_ignored() -> None:
    status = wire.Status(3, b"", 1, "")

    encoded = wire.encode(with_new_field(status, newer=1))

    assert wire.decode(encoded, wire.Status) == status


def test_a_new_field_deep_in_a_charter_changes_its_run_id_only_if_it_is_in_use() -> None:
    at_default = replace(CHARTER, reduce=with_new_field(CHARTER.reduce))
    in_use = replace(CHARTER, reduce=with_new_field(CHARTER.reduce, newer=2))

    assert run_id(at_default) == run_id(CHARTER)
    assert run_id(in_use) != run_id(CHARTER)


def test_a_charter_without_new_fields_needs_no_particular_release() -> None:
    assert with_needs(CHARTER) == CHARTER
    assert CHARTER.needs == ""


def test_a_charter_that_uses_a_new_field_must_say_which_release_it_needs() -> None:
    charter = replace(CHARTER, reduce=with_new_field(CHARTER.reduce, newer=2))

    assert with_needs(charter).needs == CURRENT_RELEASE
    with pytest.raises(CharterError, match=f'add needs = "{CURRENT_RELEASE}"'):
        samples.signed_charter(charter, *samples.FOUNDERS)


@pytest.mark.parametrize(("codec", "release"), [("int4", FIRST_RELEASE), ("int2", "0.7"), ("newer", CURRENT_RELEASE)])
def test_newer_literal_value_requires_the_release_that_added_it(codec: Any, release: str) -> None:
    assert required_release(Reduce(codec=codec)) == release


def test_removing_and_restoring_a_roster_gives_the_original_bytes() -> None:
    """This holds even for a value of a newer release, which this release cannot decode."""
    encoded = wire.encode(with_new_field(VALUE, newer=7))

    shortened = without_roster(encoded)

    assert with_roster(shortened, VALUE.roster) == encoded
    with pytest.raises(ProtocolError, match="newer"):
        wire.decode(shortened, Value)


def test_a_reader_of_an_older_release_gets_no_newer_field() -> None:
    message = wire.Observed(None, 7, CURRENT_RELEASE)  # the first release did not have the last field

    for_first_release = wire.encode(message, FIRST_RELEASE)
    for_this_release = wire.encode(message)

    assert for_first_release == msgspec.msgpack.encode({"t": "Observed", "summary": None, "head": 7})
    assert wire.decode(for_this_release, wire.Observed) == message


@pytest.mark.parametrize(
    ("needs", "error"), [("99.1", r"needs Tapestry 99\.1, and this is"), ("soon", "must be a release")]
)
def test_a_charter_of_a_later_release_is_refused_for_what_it_needs_and_not_for_an_unknown_key(
    needs: str, error: str
) -> None:
    text = encode_toml(SignedCharter(charter=CHARTER))
    later_text = text.replace("version = 1\n", f'version = 1\nneeds = "{needs}"\nunknown_key = 1\n')

    with pytest.raises(CharterError, match=error):
        decode_toml(later_text)


def test_charter_round_trips_through_builtin_types() -> None:
    """`Charter` has itself gained fields since the first release."""
    assert msgspec.convert(serialization.to_builtins(CHARTER), Charter) == CHARTER
