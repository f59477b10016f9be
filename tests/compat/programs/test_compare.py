"""Tests of `compare.py`: each changes the first release's pinned interface in one place."""

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from tests.compat.programs.compare import find_breaks
from tests.compat.programs.json_fields import json_fields, json_fields_of_type
from tests.compat.programs.type_text import accepts, can_read

PROMISED = json.loads(Path(__file__).with_name("145fccb.json").read_bytes())
GONE = object()

JOIN = "names/join/parameters"
NEW = "commands/charter new/options"
PEER = "commands/peer/options"

BREAKS = {
    "swarm.join: promised a function, now gone": ("names/join", GONE),
    "swarm.join: run_id: promised, now gone": (f"{JOIN}/run_id", GONE),
    "swarm.join: listen: promised the default ['/ip4/0.0.0.0/tcp/0'], now []": (f"{JOIN}/listen/default", []),
    "swarm.join: state: promised str | Path | None, now Path": (f"{JOIN}/state/type", "Path"),
    "swarm.join: place: promised to work without it, now required": (f"{JOIN}/place", {"type": "str"}),
    "swarm.Swarm.wrap: promised a function, now gone": ("names/Swarm/members/wrap", GONE),
    "swarm.Swarm.wrap: optimizer: promised place 1, now place 2": (
        "names/Swarm/members/wrap/parameters/optimizer/position",
        2,
    ),
    "swarm.PolicyError: promised a TapestryError, now none": (
        "names/PolicyError/bases",
        ["Exception", "BaseException"],
    ),
    "event Reduced: promised, now gone": ("events/Reduced", GONE),
    "event Reduced: chunks: promised int, now float": ("events/Reduced/chunks/type", "float"),
    "event Reduced: bytes: promised to work without it, now required": ("events/Reduced/bytes", {"type": "int"}),
    "file policy.toml: dataset[].votes: promised, now gone": ("files/policy.toml/dataset[].votes", GONE),
    "file policy.toml: dataset[].label: promised": ("files/policy.toml/dataset[].label/type", "'open' | 'private'"),
    "file recipe.toml: stage[].steps: promised the default 100, now 9": ("files/recipe.toml/stage[].steps/default", 9),
    "tapestry keys show: promised, now gone": ("commands/keys show", GONE),
    "tapestry watch ADDRESS: promised, now gone": ("commands/watch/arguments", []),
    "tapestry charter new --late: promised, now gone": (f"{NEW}/--late", GONE),
    "tapestry charter new --late: promised the default 'carry', now 'drop'": (f"{NEW}/--late/default", "drop"),
    "tapestry charter new --no-island: promised, now gone": (f"{NEW}/--island/off", GONE),
    "tapestry charter new --levels: promised max 2, now 1": (f"{NEW}/--levels/max", 1),
    "tapestry charter new --corpus: promised to work without it, now required": (f"{NEW}/--corpus", {"type": "Path"}),
    "tapestry peer --data: promised to work without it, now required": (f"{PEER}/--data/default", GONE),
    "tapestry nonsense: promised exit code 2, now 1": ("exit_codes/nonsense", 1),
    "tapestry peer --json: promised a document, now none": ("printed/peer", GONE),
    "tapestry peer --json: base_digest: promised string, now gone": ("printed/peer/base_digest", GONE),
    "tapestry peer --json: run_id: promised string, now integer": ("printed/peer/run_id", "integer"),
}

ADDITIONS = {
    "a name": ("names/leave", {"kind": "function", "parameters": {}, "returns": "None"}),
    "a parameter": (f"{JOIN}/place", {"type": "str", "default": ""}),
    "a wider parameter": (f"{JOIN}/run_id/type", "str | bytes | None"),
    "an event": ("events/Waited", {"seconds": {"type": "float"}}),
    "a field of an event": ("events/Reduced/bytes", {"type": "int", "default": 0}),
    "a word of an event": (
        "events/RoundCommitted/crossed/type",
        "'' | 'members' | 'few' | 'single' | 'masked' | 'new'",
    ),
    "a key of a recipe": ("files/recipe.toml/stage[].rank", {"type": "int", "default": 8}),
    "a command": ("commands/found", {"arguments": [{"type": "Path", "name": "folder"}], "options": {}}),
    "an option": (f"{PEER}/--yes", {"type": "flag", "default": False}),
    "an option that became optional": (f"{PEER}/--join/default", None),
    "a choice": (f"{PEER}/--device/type", "'auto' | 'cpu' | 'cuda' | 'xpu'"),
    "a printed field": ("printed/bootstrap/invite", "string"),
}


def broken_by(*changes: tuple[str, Any]) -> list[str]:
    """Return the breaks that the comparison finds after each path in the pinned interface gets its new value."""
    now = deepcopy(PROMISED)
    for path, value in changes:
        *above, last = path.split("/")
        place = now
        for name in above:
            place = place[name]
        if value is GONE:
            del place[last]
        else:
            place[last] = value
    return [str(each) for each in find_breaks(PROMISED, now)]


@pytest.mark.parametrize("message", BREAKS)
def test_removal_or_change_is_reported_with_old_value_new_value_and_remedy(message: str) -> None:
    (found,) = broken_by(BREAKS[message])
    complaint, _, remedy = found.partition("; ")
    assert complaint.startswith(message)
    assert remedy


@pytest.mark.parametrize("addition", ADDITIONS)
def test_additions_are_not_breaks(addition: str) -> None:
    assert broken_by(ADDITIONS[addition]) == []


def test_an_old_spelling_may_stay_in_a_new_option_or_hidden_beside_it() -> None:
    new = {"type": "'carry' | 'drop'", "default": "carry"}
    assert broken_by((f"{NEW}/--late", GONE), (f"{NEW}/--lateness", new | {"also": ["--late"]})) == []
    alias = {"type": "str", "default": None, "hidden": True}
    assert broken_by((f"{NEW}/--late", alias), (f"{NEW}/--lateness", new)) == []


def test_a_new_table_of_a_file_may_have_keys_without_a_default() -> None:
    table = ("files/policy.toml/corpus", {"type": "table | None", "default": None})
    assert broken_by(table, ("files/policy.toml/corpus.name", {"type": "str"})) == []


def test_failing_command_is_reported_with_its_error() -> None:
    cause = "tapestry: the charter is malformed"
    (found,) = broken_by(("printed/charter verify", GONE), ("failed", {"charter verify": cause}))
    assert f"now {cause};" in found


def test_types_are_compared_by_the_values_they_hold() -> None:
    assert accepts("float | None", "int")
    assert not accepts("int", "float | None")
    assert accepts("tuple['a' | 'b', ...]", "tuple['a', ...]")
    assert not accepts("tuple['a', ...]", "tuple['a' | 'b', ...]")
    assert accepts("str", "'a' | 'b'")
    assert not accepts("'a' | 'b'", "str")
    assert can_read("'a' | 'b'", "'a' | 'c'")
    assert not can_read("'a' | 'b'", "str")
    assert not can_read("str", "str | None")


def test_json_fields_are_merged_over_all_documents() -> None:
    documents = [{"a": 1, "b": [{"c": "x"}, {}], "model.safetensors": None}, {"a": None, "b": []}]
    fields = {"*": "null", "a": "integer | null", "b": "array", "b[]": "object", "b[].c": "absent | string"}
    assert json_fields(documents) == fields
    assert json_fields_of_type(dict[str, tuple[int | None, ...]]) == {"*": "array", "*[]": "integer | null"}
