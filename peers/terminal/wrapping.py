"""Makes a terminal break lines between words."""

import os
import re
import sys
from typing import IO

from rich.cells import cell_len, set_cell_size

_WORD = re.compile(r"""(?:(?<!\w)'[^'\n]*'|"[^"\n]*"|\S)+ ?|\s""")
"""A quoted text counts as one word, since a space more would change a path."""


def wrapped(text: str, stream: IO[str]) -> str:
    """Fills rows up with spaces instead of adding newlines, so a copied command is still one line."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns or sys.maxsize
    except OSError:  # a file or a pipe
        return text
    pieces, column = list[str](), 0
    for word in _WORD.findall(text):
        gap = width - column if width - column < cell_len(word) <= width else 0
        pieces.append(" " * gap + word)
        column = 0 if word == "\n" else (column + gap + cell_len(word)) % width
    return "".join(pieces)


def clipped(text: str, columns: int) -> str:
    return text if cell_len(text) <= columns else f"{set_cell_size(text, columns - 1)}…"
