"""Tests that every type that is signed, hashed, sent or stored has only grown since each release.

swarm/versioning/releases.json describes each released field by its "type", its "default" if it has one, and under
"words" the literal values that it may hold. The first test checks today's code, and the others test the check itself.
"""

from typing import Any

import pytest

from swarm import version
from swarm.versioning import serialization
from tests.compat.growing.catalogue import catalogue
from tests.compat.growing.guard import Types, find_incompatibilities

RELEASES: dict[str, Any] = serialization._RELEASES
REDUCE = "swarm.charter.manifest.Reduce"
RELEASED_FIELDS = RELEASES["0.1"][REDUCE]
"""The fields of one type in the first release, which serve as the example."""


def test_every_released_type_has_only_grown() -> None:
    released: Types = {}
    for new_fields_by_type in RELEASES.values():  # a release lists only what is new in it
        for type_name, new_fields in new_fields_by_type.items():
            released[type_name] = released.get(type_name, {}) | new_fields

    problems = find_incompatibilities(released, catalogue())

    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("changed_field", "cause"),
    [
        ({"fragments": {"type": "int"}}, "fragments is new and has no default: give it one"),
        ({"max_rms": {"type": "float", "default": 9.0}}, "max_rms was released with the default 10.0"),
        ({"chunk_elements": {"type": "str", "default": 262144}}, "chunk_elements was released as int and is str"),
        ({"codec": {"type": "words", "default": "int8", "words": ["int8"]}}, "released with the words"),
    ],
    ids=["new required field", "other default", "other type", "fewer literal values"],
)
def test_incompatible_field_change_is_reported_with_a_remedy(changed_field: dict[str, Any], cause: str) -> None:
    (problem,) = find_incompatibilities({REDUCE: RELEASED_FIELDS}, {REDUCE: RELEASED_FIELDS | changed_field})

    assert problem.startswith(REDUCE)
    assert cause in problem


def test_removed_field_is_reported() -> None:
    current_fields = dict(RELEASED_FIELDS)
    del current_fields["levels"]

    (problem,) = find_incompatibilities({REDUCE: RELEASED_FIELDS}, {REDUCE: current_fields})

    assert problem.startswith(f"{REDUCE}.levels was released and is gone")


def test_new_field_with_a_default_is_compatible() -> None:
    current_fields = RELEASED_FIELDS | {"fragments": {"type": "int", "default": 1}}

    assert find_incompatibilities({REDUCE: RELEASED_FIELDS}, {REDUCE: current_fields}) == []


def test_new_literal_value_is_compatible() -> None:
    codec = RELEASED_FIELDS["codec"]
    current_fields = RELEASED_FIELDS | {"codec": codec | {"words": [*codec["words"], "int2"]}}

    assert find_incompatibilities({REDUCE: RELEASED_FIELDS}, {REDUCE: current_fields}) == []


def test_new_union_member_is_compatible() -> None:
    released = {"module.Type": {"field": {"type": "int | none"}}}
    current = {"module.Type": {"field": {"type": "int | none | str"}}}

    assert find_incompatibilities(released, current) == []


def test_a_type_that_is_gone_is_named() -> None:
    (problem,) = find_incompatibilities({REDUCE: {}}, {})

    assert "is gone" in problem
    assert "releases.json" in problem


def test_current_release_matches_the_package_version() -> None:
    assert version.RELEASE.startswith(f"{serialization.CURRENT_RELEASE}.")
