"""Makes strangers' text safe to show in a terminal or on a page, and printed commands safe to paste."""

import os
import re
import shlex
from pathlib import PurePath

SPACES_AND_JOINERS = re.compile(
    "[\u00a0\u2000-\u200a\u202f\u3000]"  # spaces of French, Mongolian and Japanese
    "|[\u180e\u200b-\u200d\u2060]"  # they part or join letters: Mongolian, Khmer, Persian, Indic scripts, emoji
    "|(?<=\U0001f3f4)[\U000e0030-\U000e007a]{3,6}\U000e007f"  # the tags of a flag such as Scotland's
)
"""Characters that `str.isprintable` rejects, although words need them. None moves the cursor or reverses text."""
_RECENT_CHARACTERS = re.compile("[\U0001f300-\U0001faff\U00020000-\U000323af]")
"""Emoji and Chinese characters. Older Pythons do not know all of them, but all peers must judge a name alike."""


def is_printable(text: str) -> bool:
    """Return whether a text in any script is free of control characters, escapes and marks that change direction."""
    if text.isprintable():
        return True
    without_spelling = SPACES_AND_JOINERS.sub("", text)
    return _RECENT_CHARACTERS.sub("", without_spelling).isprintable()


def printable(text: str) -> str:
    """Replace each control character with "?", so that the text cannot move the cursor or hide a line."""
    if is_printable(text):
        return text
    return "".join(char if is_printable(char) else "?" for char in text)


def one_line(text: str) -> str:
    """Join the lines of a message. Spaces within a line stay as they are, since they may belong to a path."""
    lines = (line.strip() for line in text.replace("\t", " ").splitlines())
    return " ".join(line for line in lines if line)


def shell_word(value: str | PurePath) -> str:
    """Quote a name or a path for a printed command, so that pasting it passes exactly that value to the program."""
    word = str(value)
    # These prefixes would be taken for an option, a home folder or, in zsh, a program's path.
    if isinstance(value, PurePath) and word.startswith(("-", "~", "=")):
        word = f"./{word}"
    if is_printable(word):
        return shlex.quote(word)

    # Replacing control characters would name another path, so write octal escapes, which bash and zsh read.
    escaped = re.sub(rb"[^\w./-]", lambda match: b"\\%03o" % ord(match[0]), os.fsencode(word))
    return f"$'{escaped.decode()}'"
