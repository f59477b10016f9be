"""Makes strangers' text safe to show in a terminal or on a page, and printed commands safe to paste."""

import os
import re
import shlex
import sys
from pathlib import PurePath

SPACES_AND_JOINERS = re.compile(
    "[\u00a0\u2000-\u200a\u202f\u3000]"  # spaces of French, Mongolian and Japanese
    "|[\u180e\u200b-\u200d\u2060]"  # they part or join letters: Mongolian, Khmer, Persian, Indic scripts, emoji
    "|(?<=\U0001f3f4)[\U000e0030-\U000e007a]{3,6}\U000e007f"  # the tags of a flag such as Scotland's
)
"""Characters that `str.isprintable` rejects, although words need them. None moves the cursor or reverses text."""
_RECENT_CHARACTERS = re.compile("[\U0001f300-\U0001faff\U00020000-\U000323af]")
"""Emoji and Chinese characters. Older Pythons do not know all of them, but all peers must judge a name alike."""
_PLAIN_ON_WINDOWS = re.compile(r"[\w./\\:+=-]+", re.ASCII)
_SPECIAL_IN_DOUBLE_QUOTES = re.compile('[$`%"\u201c-\u201e]')
_SINGLE_QUOTE = re.compile("['\u2018-\u201b]")
"""PowerShell takes typographic quotes for plain ones."""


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
    if sys.platform == "win32":
        return powershell_word(word)
    if is_printable(word):
        return shlex.quote(word)

    # Replacing control characters would name another path, so write octal escapes, which bash and zsh read.
    escaped = re.sub(rb"[^\w./-]", lambda match: b"\\%03o" % ord(match[0]), os.fsencode(word))
    return f"$'{escaped.decode()}'"


def powershell_word(word: str) -> str:
    """Quote a word for PowerShell. Unless it has very unusual characters, cmd.exe reads the result in the same way."""
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    if not is_printable(word):
        return '"' + "".join(map(_powershell_character, word)) + '"'
    if _SPECIAL_IN_DOUBLE_QUOTES.search(word):
        return "'" + _SINGLE_QUOTE.sub(r"\g<0>\g<0>", word) + "'"
    return f'"{word}"'


def _powershell_character(char: str) -> str:
    """Return what stands for a character between PowerShell's double quotes."""
    if is_printable(char) and not _SPECIAL_IN_DOUBLE_QUOTES.match(char):
        return char
    code_units = char.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    return "".join(f"$([char]0x{unit})" for unit in code_units)


def shell_program(path: str) -> str:
    """Like `shell_word`, for the first word of a command. PowerShell runs a quoted program only after an `&`."""
    word = shell_word(path)
    return f"& {word}" if sys.platform == "win32" and word != path else word


def split_command(text: str) -> list[str]:
    """Split a command that a user has typed into its words. Raises ValueError if a quote is not closed."""
    words = shlex.shlex(text, posix=True)
    words.whitespace_split = True
    words.commenters = ""
    if sys.platform == "win32":
        words.escape = ""  # A backslash separates folders there.
    return list(words)
