"""Every type that is signed, hashed, sent or stored has only grown since each release."""

from typing import Any

import pytest

from swarm import version
from swarm.versioning import serialization
from tests.compat.growing.catalogue import catalogue
from tests.compat.growing.guard import Types, broken

RELEASES: dict[str, Any] = serialization._RELEASES


def test_every_released_type_has_only_grown() -> None:
    released: Types = {}
    for types in RELEASES.values():  # a release lists only what is new in it
        for name, fields in types.items():
            released[name] = released.get(name, {}) | fields
    faults = broken(released, catalogue())
    assert not faults, "\n".join(faults)


REDUCE = "swarm.charter.manifest.Reduce"


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"fragments": {"type": "int"}}, "fragments is new and has no default: give it one"),
        ({"levels": None}, "levels was released and is gone"),
        ({"max_rms": {"type": "float", "default": 9.0}}, "max_rms was released with the default 10.0"),
        ({"chunk_elements": {"type": "str", "default": 262144}}, "chunk_elements was released as int and is str"),
        ({"codec": {"type": "words", "default": "int8", "words": ["int8"]}}, "released with the words"),
    ],
)
def test_a_field_that_breaks_the_rule_is_named_with_what_to_do(change: dict[str, Any], cause: str) -> None:
    released = {REDUCE: RELEASES["0.1"][REDUCE]}
    fields = {field: said for field, said in (released[REDUCE] | change).items() if said is not None}
    (fault,) = broken(released, {REDUCE: fields})
    assert fault.startswith(REDUCE)
    assert cause in fault


def test_a_new_field_with_a_default_a_new_word_and_a_new_member_of_a_union_are_fine() -> None:
    released = {REDUCE: RELEASES["0.1"][REDUCE], "a.B": {"c": {"type": "int | none"}}}
    codec = released[REDUCE]["codec"]
    grown = released[REDUCE] | {
        "fragments": {"type": "int", "default": 1},
        "codec": codec | {"words": [*codec["words"], "int2"]},
    }
    assert broken(released, {REDUCE: grown, "a.B": {"c": {"type": "int | none | str"}}}) == []


def test_a_type_that_is_gone_is_named() -> None:
    (fault,) = broken({REDUCE: {}}, {})
    assert "is gone" in fault
    assert "releases.json" in fault


def test_the_release_is_the_one_that_is_installed() -> None:
    assert version.RELEASE.startswith(f"{serialization.CURRENT_RELEASE}.")
