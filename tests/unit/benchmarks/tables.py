"""Turns the benchmarks' tables into text."""

import io

from rich.console import Console


def render(*tables: object, width: int) -> str:
    """Return what a terminal of this width would show."""
    text = io.StringIO()
    Console(file=text, width=width).print(*tables)
    return text.getvalue()
