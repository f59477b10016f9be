"""The name that a volunteer chooses for the run's public page: what it may hold, and its file, STATE/name."""

import re
import unicodedata
from pathlib import Path

from swarm.printable import is_printable

NAME_FILE = "name"
"""Missing if the peer never had a name, and empty if its name is withdrawn."""
MAX_CHARACTERS = 40
SHORT_ID = 8
"""The last characters of a peer id, which stand beside every name."""
_MAX_MARKS = 6
"""Combining marks in a row. Tibetan and Burmese stack five; a higher stack covers other lines."""
_BLANK = re.compile("[\u115f\u1160\u2800\u3164\uffa0]")
"""Letters and symbols that draw nothing."""
_ALIKE = str.maketrans("авекмнорстухіјѕαβεζηικμνορτυχ01i", "abekmhopctyxljsabezhlkmnoptyxoll")  # noqa: RUF001
"""Cyrillic and Greek letters, and digits, that pass for Latin letters in one case or the other."""


def tidied(text: str) -> str:
    """A typed name in NFC, with single spaces between its words."""
    return unicodedata.normalize("NFC", " ".join(text.split()))


def skeleton(name: str) -> str:
    """The same text for names that differ only in case, accents, spaces, invisible marks or common look-alikes."""
    folded = unicodedata.normalize("NFKD", _BLANK.sub("", name)).casefold()
    return "".join(filter(_is_visible, folded)).translate(_ALIKE)


def fault_of(name: str) -> str | None:
    """Why a text cannot be a name; None if it can. The empty text means no name."""
    if len(name) > MAX_CHARACTERS:
        return f"has {len(name):,} characters, and at most {MAX_CHARACTERS} are allowed"
    if not is_printable(name):
        return "has a control character, or a mark that changes the direction of text"
    if name != tidied(name):
        return "is not in NFC, or has extra spaces"
    classes = "".join(unicodedata.category(char)[0] for char in re.sub("[\u200b-\u200d\u2060\u180e]", "", name))
    if "M" * (_MAX_MARKS + 1) in classes:
        return f"stacks more than {_MAX_MARKS} accents"
    if name and not any(_is_visible(char) for char in _BLANK.sub("", name)):
        return "has no visible character"
    return None


def _is_visible(char: str) -> bool:
    category = unicodedata.category(char)
    return category[0] in "LNPS" or category == "Cn"  # an emoji that is newer than this Python


def remembered(state: Path) -> str | None:
    """The name in a state folder; empty if it is withdrawn or unusable, None if there never was one."""
    try:
        name = tidied((state / NAME_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError):
        return ""
    return "" if fault_of(name) else name
