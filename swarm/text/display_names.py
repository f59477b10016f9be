"""Validates the name that a volunteer chooses for the run's public page, and reads it from the file STATE/name."""

import re
import unicodedata
from pathlib import Path

from swarm.text.escaping import is_printable

NAME_FILE = "name"
"""The file is missing if the peer never had a name, and empty if the name was withdrawn."""
MAX_CHARACTERS = 40
SHORT_ID_LENGTH = 8
"""How many characters from the end of the peer id are shown beside every name."""
_MAX_MARKS = 6
"""The limit on consecutive combining marks. Tibetan and Burmese stack five, and a higher stack covers other lines."""
_BLANK = re.compile("[\u115f\u1160\u2800\u3164\uffa0]")
"""Letters and symbols that draw nothing."""
_ZERO_WIDTH = re.compile("[\u200b-\u200d\u2060\u180e]")
_LOOK_ALIKES = str.maketrans("авекмнорстухіјѕαβεζηικμνορτυχ01i", "abekmhopctyxljsabezhlkmnoptyxoll")  # noqa: RUF001
"""Maps Cyrillic and Greek letters, and digits, to the Latin letters that they resemble in upper or lower case."""


def normalise_name(text: str) -> str:
    """Return a name in Unicode's composed form (NFC), with single spaces between its words."""
    return unicodedata.normalize("NFC", " ".join(text.split()))


def skeleton(name: str) -> str:
    """Return one key for all names that differ only in case, accents, spaces, invisible marks or look-alikes."""
    without_blanks = _BLANK.sub("", name)
    folded = unicodedata.normalize("NFKD", without_blanks).casefold()
    visible = "".join(char for char in folded if _is_visible(char))
    return visible.translate(_LOOK_ALIKES)


def find_name_problem(name: str) -> str | None:
    """Return the reason why a text cannot be a name, or None if it can. The empty text is valid, and means no name."""
    if len(name) > MAX_CHARACTERS:
        return f"has {len(name):,} characters, and at most {MAX_CHARACTERS} are allowed"
    if not is_printable(name):
        return "has a control character, or a mark that changes the direction of text"
    if name != normalise_name(name):
        return "is not in NFC, or has extra spaces"

    # A zero-width character between two marks does not end their stack on the screen.
    categories = "".join(unicodedata.category(char)[0] for char in _ZERO_WIDTH.sub("", name))
    if "M" * (_MAX_MARKS + 1) in categories:
        return f"stacks more than {_MAX_MARKS} accents"
    if name and not any(_is_visible(char) for char in _BLANK.sub("", name)):
        return "has no visible character"
    return None


def _is_visible(char: str) -> bool:
    """Return whether a character is a letter, number, punctuation mark or symbol."""
    category = unicodedata.category(char)
    # An unassigned code point (Cn) may be an emoji that is newer than this Python.
    return category[0] in "LNPS" or category == "Cn"


def read_stored_name(state: Path) -> str | None:
    """Return the name in a state folder: empty if it was withdrawn or is invalid, and None if there never was one."""
    try:
        name = normalise_name((state / NAME_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    except OSError, UnicodeDecodeError:
        return ""
    return "" if find_name_problem(name) else name
