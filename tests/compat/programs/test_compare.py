"""Tests the check that finds changes which would break users' programs (`compare.py` and its helpers).

145fccb.json pins the interface of the first release: Python names, events, file formats, commands and printed JSON.
Each test changes a copy of it, and compares that with the original. A "break" is a promise that is no longer kept.
"""

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from tests.compat.programs.compare import find_breaks
from tests.compat.programs.json_fields import json_fields, json_fields_of_type
from tests.compat.programs.type_text import accepts, can_read

PROMISED = json.loads(Path(__file__).with_name("145fccb.json").read_bytes())
REMOVED = object()
"""As a new value, this removes the entry."""

# Paths into the pinned interface, with a slash between the keys of nested objects.
JOIN_PARAMETERS = "names/join/parameters"
CHARTER_NEW_OPTIONS = "commands/charter new/options"
PEER_OPTIONS = "commands/peer/options"

BREAKING_CHANGES = [
    # The Python library.
    ("names/join", REMOVED, "swarm.join: promised a function, now gone"),
    (f"{JOIN_PARAMETERS}/run_id", REMOVED, "swarm.join: run_id: promised, now gone"),
    (
        f"{JOIN_PARAMETERS}/listen/default",
        [],
        "swarm.join: listen: promised the default ['/ip4/0.0.0.0/tcp/0'], now []",
    ),
    (f"{JOIN_PARAMETERS}/state/type", "Path", "swarm.join: state: promised str | Path | None, now Path"),
    (f"{JOIN_PARAMETERS}/place", {"type": "str"}, "swarm.join: place: promised to work without it, now required"),
    ("names/Swarm/members/wrap", REMOVED, "swarm.Swarm.wrap: promised a function, now gone"),
    (
        "names/Swarm/members/wrap/parameters/optimizer/position",
        2,
        "swarm.Swarm.wrap: optimizer: promised place 1, now place 2",
    ),
    (
        "names/PolicyError/bases",
        ["Exception", "BaseException"],
        "swarm.PolicyError: promised a TapestryError, now none",
    ),
    # Events and files.
    ("events/Reduced", REMOVED, "event Reduced: promised, now gone"),
    ("events/Reduced/chunks/type", "float", "event Reduced: chunks: promised int, now float"),
    ("events/Reduced/bytes", {"type": "int"}, "event Reduced: bytes: promised to work without it, now required"),
    ("files/policy.toml/dataset[].votes", REMOVED, "file policy.toml: dataset[].votes: promised, now gone"),
    ("files/policy.toml/dataset[].label/type", "'open' | 'private'", "file policy.toml: dataset[].label: promised"),
    ("files/recipe.toml/stage[].steps/default", 9, "file recipe.toml: stage[].steps: promised the default 100, now 9"),
    # Commands.
    ("commands/keys show", REMOVED, "tapestry keys show: promised, now gone"),
    ("commands/watch/arguments", [], "tapestry watch ADDRESS: promised, now gone"),
    (f"{CHARTER_NEW_OPTIONS}/--late", REMOVED, "tapestry charter new --late: promised, now gone"),
    (
        f"{CHARTER_NEW_OPTIONS}/--late/default",
        "drop",
        "tapestry charter new --late: promised the default 'carry', now 'drop'",
    ),
    (f"{CHARTER_NEW_OPTIONS}/--island/off", REMOVED, "tapestry charter new --no-island: promised, now gone"),
    (f"{CHARTER_NEW_OPTIONS}/--levels/max", 1, "tapestry charter new --levels: promised max 2, now 1"),
    (
        f"{CHARTER_NEW_OPTIONS}/--corpus",
        {"type": "Path"},
        "tapestry charter new --corpus: promised to work without it, now required",
    ),
    (f"{PEER_OPTIONS}/--data/default", REMOVED, "tapestry peer --data: promised to work without it, now required"),
    ("exit_codes/nonsense", 1, "tapestry nonsense: promised exit code 2, now 1"),
    # What commands print.
    ("printed/peer", REMOVED, "tapestry peer --json: promised a document, now none"),
    ("printed/peer/base_digest", REMOVED, "tapestry peer --json: base_digest: promised string, now gone"),
    ("printed/peer/run_id", "integer", "tapestry peer --json: run_id: promised string, now integer"),
]

ADDITIONS = [
    pytest.param("names/leave", {"kind": "function", "parameters": {}, "returns": "None"}, id="a name"),
    pytest.param(f"{JOIN_PARAMETERS}/place", {"type": "str", "default": ""}, id="a parameter"),
    pytest.param(f"{JOIN_PARAMETERS}/run_id/type", "str | bytes | None", id="a wider parameter"),
    pytest.param("events/Waited", {"seconds": {"type": "float"}}, id="an event"),
    pytest.param("events/Reduced/bytes", {"type": "int", "default": 0}, id="a field of an event"),
    pytest.param(
        "events/RoundCommitted/crossed/type",
        "'' | 'members' | 'few' | 'single' | 'masked' | 'new'",
        id="a literal value in an event",
    ),
    pytest.param("files/recipe.toml/stage[].rank", {"type": "int", "default": 8}, id="a key of a recipe"),
    pytest.param("commands/found", {"arguments": [{"type": "Path", "name": "folder"}], "options": {}}, id="a command"),
    pytest.param(f"{PEER_OPTIONS}/--yes", {"type": "flag", "default": False}, id="an option"),
    pytest.param(f"{PEER_OPTIONS}/--join/default", None, id="an option that became optional"),
    pytest.param(f"{PEER_OPTIONS}/--device/type", "'auto' | 'cpu' | 'cuda' | 'xpu'", id="a choice"),
    pytest.param("printed/bootstrap/invite", "string", id="a printed field"),
]


def breaks_after(new_values_by_path: dict[str, Any]) -> list[str]:
    """Return the messages of the breaks that the comparison finds after these changes to the pinned interface."""
    changed = deepcopy(PROMISED)
    for path, new_value in new_values_by_path.items():
        *parent_keys, last_key = path.split("/")
        parent = changed
        for key in parent_keys:
            parent = parent[key]
        if new_value is REMOVED:
            del parent[last_key]
        else:
            parent[last_key] = new_value
    return [str(broken_promise) for broken_promise in find_breaks(PROMISED, changed)]


@pytest.mark.parametrize(("path", "new_value", "expected"), BREAKING_CHANGES)
def test_removal_or_change_is_reported_with_old_value_new_value_and_remedy(
    path: str, new_value: Any, expected: str
) -> None:
    (message,) = breaks_after({path: new_value})

    complaint, _, remedy = message.partition("; ")
    assert complaint.startswith(expected)
    assert remedy


@pytest.mark.parametrize(("path", "new_value"), ADDITIONS)
def test_additions_are_not_breaks(path: str, new_value: Any) -> None:
    assert breaks_after({path: new_value}) == []


def test_a_renamed_option_may_keep_its_old_name_as_a_second_spelling() -> None:
    changes = {
        f"{CHARTER_NEW_OPTIONS}/--late": REMOVED,
        f"{CHARTER_NEW_OPTIONS}/--lateness": {"type": "'carry' | 'drop'", "default": "carry", "also": ["--late"]},
    }

    assert breaks_after(changes) == []


def test_a_renamed_option_may_keep_its_old_name_as_a_hidden_option() -> None:
    changes = {
        f"{CHARTER_NEW_OPTIONS}/--late": {"type": "str", "default": None, "hidden": True},
        f"{CHARTER_NEW_OPTIONS}/--lateness": {"type": "'carry' | 'drop'", "default": "carry"},
    }

    assert breaks_after(changes) == []


def test_a_new_optional_table_of_a_file_may_have_required_keys() -> None:
    changes = {
        "files/policy.toml/corpus": {"type": "table | None", "default": None},
        "files/policy.toml/corpus.name": {"type": "str"},
    }

    assert breaks_after(changes) == []


def test_failing_command_is_reported_with_its_error() -> None:
    error = "tapestry: the charter is malformed"

    (message,) = breaks_after({"printed/charter verify": REMOVED, "failed": {"charter verify": error}})

    assert f"now {error};" in message


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [("float | None", "int"), ("tuple['a' | 'b', ...]", "tuple['a', ...]"), ("str", "'a' | 'b'")],
)
def test_a_wider_type_accepts_the_values_of_a_narrower_one(wide: str, narrow: str) -> None:
    assert accepts(wide, narrow)
    assert not accepts(narrow, wide)


def test_readers_of_a_promised_type_tolerate_new_literals_but_no_wider_type() -> None:
    assert can_read(promised="'a' | 'b'", now="'a' | 'c'")
    assert not can_read(promised="'a' | 'b'", now="str")
    assert not can_read(promised="str", now="str | None")


def test_json_fields_are_merged_over_all_documents() -> None:
    documents = [{"a": 1, "b": [{"c": "x"}, {}], "model.safetensors": None}, {"a": None, "b": []}]

    assert json_fields(documents) == {
        "*": "null",  # a key that is data, such as a file name
        "a": "integer | null",
        "b": "array",
        "b[]": "object",
        "b[].c": "absent | string",
    }


def test_json_fields_can_be_derived_from_a_type() -> None:
    assert json_fields_of_type(dict[str, tuple[int | None, ...]]) == {"*": "array", "*[]": "integer | null"}
