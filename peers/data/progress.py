"""Shows a progress line on the terminal while a large amount of data is read."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

_MIN_SHOWN_BYTES = 10**8
"""Less data than this is read within a moment, and gets no progress bar."""


@contextmanager
def show_progress(console: Console, description: str, total_bytes: int) -> Generator[Callable[[int], None]]:
    """Show a progress bar, and yield a function that advances it by a number of bytes.

    The bar disappears afterwards, and is not shown at all unless the console is a terminal.
    """
    columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeRemainingColumn())
    is_quiet = not console.is_terminal or total_bytes < _MIN_SHOWN_BYTES
    with Progress(*columns, console=console, transient=True, disable=is_quiet) as bar:
        task = bar.add_task(description, total=total_bytes)
        yield lambda count: bar.advance(task, count)


@contextmanager
def show_reading(folder: Path) -> Generator[Callable[[int], None]]:
    """Show a progress bar on standard error for reading all files in a folder. See `show_progress`."""
    size_bytes = sum(path.stat().st_size for path in folder.glob("*") if path.is_file())
    with show_progress(Console(stderr=True), f"reading {folder.name}", size_bytes) as progress:
        yield progress
