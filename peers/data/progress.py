"""Shows a progress line on the terminal while a large amount of data is read."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

_SHOWN_FROM_BYTES = 10**8
"""Smaller data is read within a moment."""


@contextmanager
def show_progress(console: Console, doing: str, total_bytes: int) -> Generator[Callable[[int], None]]:
    """Yields a function to call with numbers of bytes read. The line disappears afterwards; logs get none."""
    columns = TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeRemainingColumn()
    is_quiet = not console.is_terminal or total_bytes < _SHOWN_FROM_BYTES
    with Progress(*columns, console=console, transient=True, disable=is_quiet) as line:
        task = line.add_task(doing, total=total_bytes)
        yield lambda count: line.advance(task, count)


@contextmanager
def show_reading(folder: Path) -> Generator[Callable[[int], None]]:
    """The same on standard error, for all files in a folder."""
    size_bytes = sum(path.stat().st_size for path in folder.glob("*") if path.is_file())
    with show_progress(Console(stderr=True), f"reading {folder.name}", size_bytes) as progress:
        yield progress
