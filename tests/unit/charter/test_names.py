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

# These names need joiners, unusual spaces or tags, which releases before 0.9 refused.
NAMES_WITH_INVISIBLE_CHARACTERS = {
    "Persian": "مدل\u200cها",
    "Japanese": "日本語\u3000モデル",
    "Sinhala": "ශ්\u200dරී ලංකා",
    "French": "modèle\u202f!",
    "Khmer": "ភាសា\u200bខ្មែរ",
    "emoji": "👩\u200d🔬 lab",
    "flag": "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",
}


@pytest.mark.parametrize("name", NAMES_WITH_INVISIBLE_CHARACTERS.values(), ids=NAMES_WITH_INVISIBLE_CHARACTERS)
def test_name_that_older_peers_refuse_is_valid_but_needs_a_newer_release(name: str) -> None:
    """`with_needs` writes into a charter the oldest release that can read it."""
    plain = samples.charter()
    as_run_name = replace(plain, run=replace(plain.run, name=name))
    as_region_name = replace(plain, regions=(replace(plain.regions[0], name=name), *plain.regions[1:]))
    as_licence = replace(plain, model=replace(plain.model, licence=name))

    assert with_needs(plain).needs == ""
    assert printable(name) == name
    for charter in (as_run_name, as_region_name, as_licence):
        check_charter(with_needs(charter))
        with pytest.raises(CharterError, match=r'add needs = "0\.9"'):
            check_charter(charter)


def test_an_emoji_that_is_newer_than_pythons_unicode_tables_is_valid() -> None:
    pink_heart = "\U0001fa77"

    check_name("name", pink_heart)


@pytest.mark.parametrize("control", ["\x1b[2J", "\x9b", "\n", "\u2028", "\u202e", "\u2066", "\u200f", "\U000e0041"])
def test_escapes_and_direction_marks_are_refused_and_never_printed(control: str) -> None:
    with pytest.raises(CharterError, match="control characters"):
        check_name("name", f"a{control}b")

    assert control not in printable(f"a{control}b")
    assert "?" in printable(f"a\u200c{control}b"), "it is also replaced after a joiner, which is allowed"


@pytest.mark.parametrize("name", ["\u200c", "a\u3000", "\u200b \u200d"])
def test_a_name_that_cannot_be_seen_or_ends_in_a_space_is_refused(name: str) -> None:
    with pytest.raises(CharterError):
        check_name("name", name)


def test_zero_width_joiners_and_unusual_spaces_do_not_make_a_distinct_name() -> None:
    assert fold_name("op\u200cen") == "open"
    assert fold_name("a\u3000b") == fold_name("a b")
