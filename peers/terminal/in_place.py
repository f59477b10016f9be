"""Keeps lines in place on a terminal, and prints other lines above them. Logs get only the other lines."""

from typing import Self

from rich.console import Console, RenderableType
from rich.live import Live
from rich.text import Text

from swarm.printable import printable


class InPlace:
    """Use as a context manager around everything that is shown."""

    def __init__(self, console: Console, first: RenderableType) -> None:
        self.console = console
        self._live = Live(first, console=console, refresh_per_second=4, transient=True)

    def __enter__(self) -> Self:
        if self.console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self.console.is_terminal:
            self._live.stop()

    def _draw(self, lines: RenderableType) -> None:
        self._live.update(lines)

    def say(self, text: str, style: str = "") -> None:
        """Prints neither markup nor control characters, since the text may quote other peers."""
        self.console.print(Text(printable(text), style), soft_wrap=True)
