"""Names in a charter may be in any script. They may not steer a terminal, or pass for another name."""
# ruff: noqa: RUF001 - other scripts are the subject

import pytest
from msgspec.structs import replace

from swarm.charter.checks import check_name, fold_name
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.errors import CharterError
from swarm.text.escaping import printable
from tests.unit.charter import samples

SPELLED = {
    "Persian": "مدل\u200cها",
    "Japanese": "日本語\u3000モデル",
    "Sinhala": "ශ්\u200dරී ලංකා",
    "French": "modèle\u202f!",
    "Khmer": "ភាសា\u200bខ្មែរ",
    "emoji": "👩\u200d🔬 lab",
    "flag": "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",
}


@pytest.mark.parametrize("name", SPELLED.values(), ids=SPELLED)
def test_name_that_older_peers_refuse_is_valid_but_needs_a_newer_release(name: str) -> None:
    plain = samples.charter()
    assert with_needs(plain).needs == ""
    assert printable(name) == name
    for charter in (
        replace(plain, run=replace(plain.run, name=name)),
        replace(plain, regions=(replace(plain.regions[0], name=name), *plain.regions[1:])),
        replace(plain, model=replace(plain.model, licence=name)),
    ):
        check_charter(with_needs(charter))
        with pytest.raises(CharterError, match=r'add needs = "0\.9"'):
            check_charter(charter)


def test_an_emoji_is_valid_also_where_python_is_older_than_it() -> None:
    check_name("name", "\U0001fa77")


@pytest.mark.parametrize("mark", ["\x1b[2J", "\x9b", "\n", "\u2028", "\u202e", "\u2066", "\u200f", "\U000e0041"])
def test_escapes_and_direction_marks_are_refused(mark: str) -> None:
    with pytest.raises(CharterError, match="control characters"):
        check_name("name", f"a{mark}b")
    assert "?" in printable(f"a\u200c{mark}b")
    assert mark not in printable(f"a{mark}b")


@pytest.mark.parametrize("name", ["\u200c", "a\u3000", "\u200b \u200d"])
def test_a_name_that_cannot_be_seen_or_ends_in_a_space_is_refused(name: str) -> None:
    with pytest.raises(CharterError):
        check_name("name", name)


def test_zero_width_joiners_and_unusual_spaces_do_not_make_a_distinct_name() -> None:
    assert fold_name("op\u200cen") == "open"
    assert fold_name("a\u3000b") == fold_name("a b")
