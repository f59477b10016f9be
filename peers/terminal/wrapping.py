"""Fits text to the terminal's width, so that lines break between words and commands can still be copied."""

import os
import re
import sys
from typing import IO, TYPE_CHECKING

from rich.cells import cell_len, set_cell_size

from swarm.text.escaping import printable

if TYPE_CHECKING:
    from rich.console import Console

_QUOTED = re.compile(r"""(?<!\w)(?=('[^'\n]*'|"[^"\n]*"))""")
"""Matches quoted text, which must stay whole because an added space would change a path.

The lookahead lets matches overlap, since prose may contain a stray quotation mark.
"""


def wrap_for_terminal(text: str, stream: IO[str]) -> str:
    """Return the text padded so that the terminal of `stream` breaks its rows between words.

    Rows are filled up with spaces instead of being ended with newlines, so a copied command is still one line.
    """
    try:
        width = os.get_terminal_size(stream.fileno()).columns or sys.maxsize
    except OSError:  # a file or a pipe
        return text

    pieces: list[str] = []
    column = 0
    for word in _split_into_words(text):
        word_width = cell_len(word)
        free_columns = width - column
        padding = free_columns if free_columns < word_width <= width else 0
        pieces.append(" " * padding + word)
        column = 0 if word == "\n" else (column + padding + word_width) % width
    return "".join(pieces)


def _split_into_words(text: str) -> list[str]:
    """Split text into words with their trailing space, and other single blanks. Quoted text counts as one word."""
    characters = list(text)
    for match in _QUOTED.finditer(text):
        for position in range(*match.span(1)):
            characters[position] = "'"  # This hides the blanks between the quotes.

    masked = "".join(characters)
    return [text[match.start() : match.end()] for match in re.finditer(r"\S+ ?|\s", masked)]


def print_line(console: "Console", text: str, style: str = "") -> None:
    """Print prose without markup, control characters or added newlines, because it may quote paths and other peers."""
    console.out(wrap_for_terminal(printable(text), console.file), style=style or None, highlight=False)


def clip_to_width(text: str, columns: int) -> str:
    """Shorten the text with an ellipsis if it is wider than `columns`."""
    if cell_len(text) <= columns:
        return text
    return f"{set_cell_size(text, columns - 1)}…"
