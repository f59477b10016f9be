"""Formats text as Markdown that both GitHub and MkDocs render."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

Blocks = Iterator[str]
"""A page's headings, paragraphs, lists and tables, in order. Empty blocks are left out of the page."""

_LINE_WIDTH = 120
_CODE_SPAN = re.compile(r"(`[^`]*`)")


def anchor(heading: str) -> str:
    """Return the part after `#` in a link to this heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def escape(text: str) -> str:
    """Put plain text on one line, and escape it so that only its backticks have a meaning in Markdown."""
    line = " ".join(text.split())
    pieces = []
    for piece in _CODE_SPAN.split(line):
        if _CODE_SPAN.fullmatch(piece):
            pieces.append(piece)
        else:
            with_backslashes = re.sub(r"([*\[\]\\])", r"\\\1", piece)
            pieces.append(with_backslashes.replace("<", "&lt;"))
    return "".join(pieces)


def format_paragraph(text: str, indent: str = "") -> str:
    """Wrap text into lines, of which all but the first begin with `indent`."""
    return textwrap.fill(text, _LINE_WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def format_bullets(items: Iterable[str]) -> str:
    return "\n".join(format_paragraph(f"- {item}", indent="  ") for item in items)


def format_code_block(code: str, language: str = "text") -> str:
    return f"```{language}\n{code}\n```"


def format_table(header: Sequence[object], rows: Iterable[Sequence[object]]) -> str:
    """Return a table without its empty columns, or an empty string if it has no rows."""
    columns = []
    for title, *cells in zip(header, *rows, strict=True):
        if any(cell != "" for cell in cells):
            columns.append([title, "---", *cells])

    lines = []
    for row in zip(*columns, strict=True):
        joined_cells = " | ".join(_format_cell(cell) for cell in row)
        lines.append(f"| {joined_cells} |")
    return "\n".join(lines)


def _format_cell(value: object) -> str:
    # GitHub needs a pipe escaped even in code, where MkDocs would show the backslash. So code is split at each pipe.
    text = _CODE_SPAN.sub(lambda code: code[0].replace("|", "`|`"), str(value))
    return text.replace("|", r"\|")
