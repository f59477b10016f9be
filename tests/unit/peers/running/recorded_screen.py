"""A peer's screen whose output a test can read."""

import io
from pathlib import Path
from typing import Any

from rich.console import Console

from peers.running.screen import Screen
from peers.running.totals import Totals
from swarm import events


class RecordedScreen:
    """A `Screen` that prints into memory, and the `Totals` of the peer's contribution that it shows.

    On a terminal, a screen prints only warnings, and keeps a *live display* below them that begins with a status line.
    Without one, it prints a line for each important event.
    """

    def __init__(self, state: Path, *, is_terminal: bool = False, is_detailed: bool = False) -> None:
        self._output = io.StringIO()
        console = Console(file=self._output, width=400, force_terminal=is_terminal)
        self.totals = Totals(state)
        self.screen = Screen(console, self.totals, is_detailed=is_detailed)

    def see(self, event: events.AnyEvent, *, at_s: float = 0.0) -> None:
        """Show an event that happens this many seconds after the peer's start."""
        self.screen.see(events.Stamped(at=1e9 + at_s, event=event))

    @property
    def printed(self) -> str:
        return self._output.getvalue()

    @property
    def live_display(self) -> list[Any]:
        """The rows of the live display, which are texts and progress bars."""
        return self.screen._lines().renderables

    @property
    def status_line(self) -> str:
        return str(self.live_display[0])
