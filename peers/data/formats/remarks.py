"""Collects what readers have to say about files that they did read: skipped rows, and guesses."""

from pathlib import PurePath

from swarm.printable import printable
from swarm.sovereignty.files.data_folder import counted


class Remarks:
    """Remarks by file, so a file that is read twice counts once."""

    def __init__(self) -> None:
        self._skipped: dict[str, int] = {}
        self._guesses: dict[str, str] = {}

    def skipped(self, name: str, rows: int) -> None:
        """Notes that so many rows of a file had no text so far."""
        self._skipped[name] = max(rows, self._skipped.get(name, 0))

    def guessed(self, name: str, sentence: str) -> None:
        """Notes that a file can be read in two ways."""
        self._guesses[name] = sentence

    def skipped_in(self, name: str) -> int:
        return self._skipped.get(name, 0)

    @property
    def skipped_rows(self) -> int:
        return sum(self._skipped.values())

    @property
    def nameless_lines(self) -> list[str]:
        """The same for a trainer, whose warnings pass the node: names of files are private."""
        said = [f"rows skipped, since their text is null or empty: {self.skipped_rows:,}"] if self._skipped else []
        if self._guesses:
            said.append(f"tables whose quotation marks can be read in two ways: {len(self._guesses):,}")
        return [f"{line} (`tapestry data show` names the files)" for line in said]

    @property
    def lines(self) -> list[str]:
        """At most two sentences, safe for a terminal."""
        said: list[str] = []
        if rows := self.skipped_rows:
            files = counted([PurePath(name) for name in self._skipped])
            said.append(f"skips {rows:,} {'row' if rows == 1 else 'rows'} whose text is null or empty, in {files}")
        if self._guesses:
            first, *others = self._guesses
            said.append(self._guesses[first])
            said[-1] += f"; so for {counted([PurePath(name) for name in others])}" if others else ""
        return [printable(line) for line in said]
