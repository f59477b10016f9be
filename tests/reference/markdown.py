"""Writes the Markdown that both GitHub and MkDocs render."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

Blocks = Iterator[str]
"""A page's headings, paragraphs, lists and tables. Empty blocks are left out."""


def anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def escaped(text: str) -> str:
    """Plain text from the code on one line. Only its backticks keep their meaning in Markdown."""
    pieces = re.split(r"(`[^`]*`)", " ".join(text.split()))
    pieces[::2] = (re.sub(r"([*\[\]\\])", r"\\\1", piece).replace("<", "&lt;") for piece in pieces[::2])
    return "".join(pieces)


def paragraph(text: str, indent: str = "") -> str:
    return textwrap.fill(text, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def bullets(items: Iterable[str]) -> str:
    return "\n".join(paragraph(f"- {item}", "  ") for item in items)


def fenced(code: str, language: str = "text") -> str:
    return f"```{language}\n{code}\n```"


def grid(header: Sequence[object], rows: Iterable[Sequence[object]]) -> str:
    """A table without its empty columns, or nothing if it has no rows."""
    columns = [column for column in zip(header, *rows, strict=True) if any(cell != "" for cell in column[1:])]
    lines = zip(*((title, "---", *cells) for title, *cells in columns), strict=True)
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(value: object) -> str:
    # GitHub needs a pipe in code escaped, and MkDocs would show that backslash. So the pipe stands between two spans.
    return re.sub(r"`[^`]*`", lambda code: code[0].replace("|", "`|`"), str(value)).replace("|", r"\|")
