"""Shows the progress of `tapestry corpus pack` on stderr: as a bar in a terminal, and elsewhere as lines."""

from collections.abc import Generator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

from peers.cli.long_work import ProgressReporter
from peers.data.shards.pack import PackReporter
from swarm.text.escaping import printable

LINE_EVERY_S = 5.0


class _ConsoleReporter:
    """A `PackReporter` that updates the bar, or prints lines if the bar is disabled."""

    def __init__(self, bar: Progress, lines: ProgressReporter) -> None:
        self._bar = bar
        self._lines = lines
        self._task = bar.add_task("", total=None, visible=False)

    def notify(self, text: str) -> None:
        self._bar.console.print(printable(text), markup=False, highlight=False, emoji=False, soft_wrap=True)

    def show_activity(self, text: str, share: float | None) -> None:
        if self._bar.disable:
            self._lines.report(text if share is None else f"{text}, {share:.0%}")
        elif share is None:
            # A task cannot lose its total again, and only one without a total pulses.
            self._bar.remove_task(self._task)
            self._task = self._bar.add_task(text, total=None)
        else:
            self._bar.update(self._task, description=text, total=1, completed=share, visible=True)


@contextmanager
def show_pack_progress() -> Generator[PackReporter]:
    """Yield a reporter that shows the packer's progress until the block ends."""
    console = Console(stderr=True)
    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    with (
        Progress(*columns, console=console, transient=True, disable=not console.is_interactive) as bar,
        ProgressReporter(every_s=LINE_EVERY_S) as lines,
    ):
        yield _ConsoleReporter(bar, lines)
