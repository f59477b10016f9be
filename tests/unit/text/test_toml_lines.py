"""Finding the line of a TOML file that a decoding error refers to."""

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
    ("place", "line"),
    [
        ("version", 1),
        ("dataset[0].name", 7),
        ("dataset[0].files[1]", 8),
        ("dataset[1].name", 11),
        ("dataset[1].label", 10),
        ("dataset[1].more.deep.key", 13),
        ("run.table.x", 16),
        ("label", None),
        ("", None),
    ],
)
def test_line_is_that_of_the_key_or_of_its_enclosing_table(place: str, line: int | None) -> None:
    assert find_line(TEXT, place) == line


class _Table(msgspec.Struct, forbid_unknown_fields=True):
    steps: int


class _File(msgspec.Struct, forbid_unknown_fields=True):
    stage: list[_Table]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[[stage]]\nsteps = 1\n[[stage]]\nsteps = 'x'\n", "line 4: Expected `int`, got `str` - at `stage[1].steps`"),
        ("[[stage]]\nsteps = 1\nstep = 2\n", "line 3: Object contains unknown field `step` - at `stage[0]`"),
        ("[[stage]]\n", "line 1: Object missing required field `steps` - at `stage[0]`"),
        ("", "Object missing required field `stage`"),
        ("stages = 1\n", "line 1: Object contains unknown field `stages`"),
    ],
)
def test_error_message_begins_with_its_line(text: str, said: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.toml.decode(text, type=_File)
    assert describe_error(text, caught.value) == said


def test_a_part_that_was_decoded_alone_is_named_by_its_key() -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert([{"steps": 1}, {"steps": "x"}], list[_Table])
    text = "[[stage]]\nsteps = 1\n[[stage]]\nsteps = 'x'\n"
    assert describe_error(text, caught.value, "stage") == "line 4: Expected `int`, got `str` - at `stage[1].steps`"
