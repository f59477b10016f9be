"""Makes strangers' text safe to show in a terminal or on a page, and printed commands safe to paste."""

import os
import re
import shlex
from pathlib import PurePath

SPELLING = re.compile(
    "[\u00a0\u2000-\u200a\u202f\u3000]"  # spaces of French, Mongolian and Japanese
    "|[\u180e\u200b-\u200d\u2060]"  # they part or join letters: Mongolian, Khmer, Persian, Indic scripts, emoji
    "|(?<=\U0001f3f4)[\U000e0030-\U000e007a]{3,6}\U000e007f"  # the tags of a flag such as Scotland's
)
"""Characters that `str.isprintable` refuses, although words need them. None moves the cursor or turns text around."""
_NEWER = re.compile("[\U0001f300-\U0001faff\U00020000-\U000323af]")
"""Emoji and Chinese characters: older Pythons do not know all of them, and all peers must judge a name alike."""


def is_printable(text: str) -> bool:
    """Whether a text in any script is free of control characters, escapes and marks that change its direction."""
    return text.isprintable() or _NEWER.sub("", SPELLING.sub("", text)).isprintable()


def printable(text: str) -> str:
    """The text with "?" for each control character, so that it cannot move the cursor or hide a line."""
    if is_printable(text):
        return text
    return "".join(char if is_printable(char) else "?" for char in text)


def one_line(text: str) -> str:
    """Joins the lines of a message. Other spaces stay as they are, since they may belong to a path."""
    return " ".join(filter(None, map(str.strip, text.replace("\t", " ").splitlines())))


def shell_word(value: str | PurePath) -> str:
    """A name or a path for a printed command: after pasting, the program gets that very name or path."""
    word = str(value)
    if isinstance(value, PurePath) and word.startswith(("-", "~", "=")):  # an option, a home, or a program to zsh
        word = f"./{word}"
    if is_printable(word):
        return shlex.quote(word)
    # `printable` would make another path of it. Bash and zsh read these escapes.
    return "$'" + re.sub(rb"[^\w./-]", lambda byte: b"\\%03o" % ord(byte[0]), os.fsencode(word)).decode() + "'"
