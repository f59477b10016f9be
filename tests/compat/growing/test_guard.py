"""Every type that is signed, hashed, sent or stored has only grown since each release."""

from typing import Any

import pytest

from swarm import version
from swarm.versioning import serialization
from tests.compat.growing.catalogue import catalogue
from tests.compat.growing.guard import Types, find_incompatibilities

RELEASES: dict[str, Any] = serialization._RELEASES


def test_every_released_type_has_only_grown() -> None:
    released: Types = {}
    for types in RELEASES.values():  # a release lists only what is new in it
        for name, fields in types.items():
            released[name] = released.get(name, {}) | fields
    faults = find_incompatibilities(released, catalogue())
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
def test_incompatible_field_change_is_reported_with_a_remedy(change: dict[str, Any], cause: str) -> None:
    released = {REDUCE: RELEASES["0.1"][REDUCE]}
    fields = {
        field: description for field, description in (released[REDUCE] | change).items() if description is not None
    }
    (fault,) = find_incompatibilities(released, {REDUCE: fields})
    assert fault.startswith(REDUCE)
    assert cause in fault


def test_new_defaulted_field_new_literal_and_new_union_member_are_compatible() -> None:
    released = {REDUCE: RELEASES["0.1"][REDUCE], "a.B": {"c": {"type": "int | none"}}}
    codec = released[REDUCE]["codec"]
    grown = released[REDUCE] | {
        "fragments": {"type": "int", "default": 1},
        "codec": codec | {"words": [*codec["words"], "int2"]},
    }
    assert find_incompatibilities(released, {REDUCE: grown, "a.B": {"c": {"type": "int | none | str"}}}) == []


def test_a_type_that_is_gone_is_named() -> None:
    (fault,) = find_incompatibilities({REDUCE: {}}, {})
    assert "is gone" in fault
    assert "releases.json" in fault


def test_current_release_matches_the_package_version() -> None:
    assert version.RELEASE.startswith(f"{serialization.CURRENT_RELEASE}.")
