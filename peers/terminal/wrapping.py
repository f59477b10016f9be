"""Makes a terminal break lines between words."""

import os
import re
import sys
from typing import IO, TYPE_CHECKING

from rich.cells import cell_len, set_cell_size

from swarm.text.escaping import printable

if TYPE_CHECKING:
    from rich.console import Console

_QUOTED = re.compile(r"""(?<!\w)(?=('[^'\n]*'|"[^"\n]*"))""")
"""A quoted text is one word, since a space more would change a path. Matches overlap: prose may have a stray mark."""


def wrap_for_terminal(text: str, stream: IO[str]) -> str:
    """Fills rows up with spaces instead of adding newlines, so a copied command is still one line."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns or sys.maxsize
    except OSError:  # a file or a pipe
        return text
    pieces, column = list[str](), 0
    quoted = {at for found in _QUOTED.finditer(text) for at in range(*found.span(1))}
    for found in re.finditer(r"\S+ ?|\s", "".join("'" if at in quoted else char for at, char in enumerate(text))):
        word = text[found.start() : found.end()]
        gap = width - column if width - column < cell_len(word) <= width else 0
        pieces.append(" " * gap + word)
        column = 0 if word == "\n" else (column + gap + cell_len(word)) % width
    return "".join(pieces)


def print_line(console: "Console", text: str, style: str = "") -> None:
    """Prints prose, which may quote paths and other peers: without markup, control characters or added newlines."""
    console.out(wrap_for_terminal(printable(text), console.file), style=style or None, highlight=False)


def clip_to_width(text: str, columns: int) -> str:
    return text if cell_len(text) <= columns else f"{set_cell_size(text, columns - 1)}…"
