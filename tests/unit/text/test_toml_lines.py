"""Tests finding the line of a TOML file that a decoding error refers to. msgspec names only the key's path."""

import msgspec
import pytest

from swarm.text.toml_errors import describe_error, find_line

TEXT = '''version = 2 # of the file
note = """
label = "not a key"
"""

[[dataset]]
name = "a"
files = ["x", "y"]

[[dataset]]
"name" = "b"
[dataset.more]
deep.key = 1

[ run . table ]
x = 1
'''


@pytest.mark.parametrize(
    ("key_path", "line_number"),
    [
        pytest.param("version", 1, id="top-level key"),
        pytest.param("dataset[0].name", 7, id="key in the first table of an array"),
        pytest.param("dataset[0].files[1]", 8, id="element of a list"),
        pytest.param("dataset[1].name", 11, id="quoted key"),
        pytest.param("dataset[1].label", 10, id="missing key gives its table"),
        pytest.param("dataset[1].more.deep.key", 13, id="dotted key in a subtable"),
        pytest.param("run.table.x", 16, id="spaces in a table's header"),
        pytest.param("label", None, id="only inside a string"),
        pytest.param("", None, id="empty path"),
    ],
)
def test_line_is_that_of_the_key_or_of_its_enclosing_table(key_path: str, line_number: int | None) -> None:
    assert find_line(TEXT, key_path) == line_number


class Stage(msgspec.Struct, forbid_unknown_fields=True):
    steps: int


class Recipe(msgspec.Struct, forbid_unknown_fields=True):
    stage: list[Stage]


WRONG_TYPE_IN_LINE_4 = "[[stage]]\nsteps = 1\n[[stage]]\nsteps = 'x'\n"
WRONG_TYPE_MESSAGE = "line 4: Expected `int`, got `str` - at `stage[1].steps`"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (WRONG_TYPE_IN_LINE_4, WRONG_TYPE_MESSAGE),
        ("[[stage]]\nsteps = 1\nstep = 2\n", "line 3: Object contains unknown field `step` - at `stage[0]`"),
        ("[[stage]]\n", "line 1: Object missing required field `steps` - at `stage[0]`"),
        ("", "Object missing required field `stage`"),  # no line is to blame
        ("stages = 1\n", "line 1: Object contains unknown field `stages`"),
    ],
)
def test_error_message_begins_with_its_line(text: str, message: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.toml.decode(text, type=Recipe)

    assert describe_error(text, caught.value) == message


def test_a_part_that_was_decoded_alone_is_named_by_its_key() -> None:
    """msgspec sees only the list of stages here, so the caller must say that its key is "stage"."""
    stages = msgspec.toml.decode(WRONG_TYPE_IN_LINE_4)["stage"]
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert(stages, list[Stage])

    assert describe_error(WRONG_TYPE_IN_LINE_4, caught.value, "stage") == WRONG_TYPE_MESSAGE
