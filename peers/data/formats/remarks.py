"""Collects what readers have to say about files that they did read: what they left out, and guesses."""

from pathlib import PurePath
from typing import NamedTuple

from swarm.printable import printable
from swarm.sovereignty.files.data_folder import counted

_MOST_NAMED = 20
"""Files that one sentence names."""


class Remark(NamedTuple):
    """Something that is counted for each file. It reads "WHAT: 3 in a.pdf, 1 in b.pdf; REMEDY"."""

    what: str
    """Such as "pages without text". It may pass the node, so it holds nothing from a file."""
    remedy: str = ""
    field: str = ""
    """The field that it is about. Only the data's owner sees it."""


class Remarks:
    """Remarks by file, so a file that is read twice counts once."""

    def __init__(self) -> None:
        self._skipped: dict[str, int] = {}
        self._guesses: dict[str, str] = {}
        self.counts: dict[Remark, dict[str, int]] = {}
        """By the file's name."""

    def count(self, name: str, remark: Remark, so_far: int) -> None:
        """Notes how often a remark has applied since the beginning of a file."""
        if so_far:
            files = self.counts.setdefault(remark, {})
            files[name] = max(so_far, files.get(name, 0))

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
        said += [f"{remark.what}: {sum(files.values()):,}" for remark, files in self.counts.items()]
        return [f"{line} (`tapestry data show` names the files)" for line in said]

    @property
    def lines(self) -> list[str]:
        """A sentence for each cause, safe for a terminal."""
        said: list[str] = []
        if rows := self.skipped_rows:
            files = counted([PurePath(name) for name in self._skipped])
            said.append(f"skips {rows:,} {'row' if rows == 1 else 'rows'} whose text is null or empty, in {files}")
        if self._guesses:
            first, *others = self._guesses
            said.append(self._guesses[first])
            said[-1] += f"; so for {counted([PurePath(name) for name in others])}" if others else ""
        for remark, files in self.counts.items():
            places = [f"{count:,} in {PurePath(name).name}" for name, count in list(files.items())[:_MOST_NAMED]]
            if rest := list(files.values())[_MOST_NAMED:]:
                places.append(f"and {sum(rest):,} in {len(rest):,} more")
            what = f"{remark.what} {remark.field!r}" if remark.field else remark.what
            said.append(f"{what}: {', '.join(places)}" + (f"; {remark.remedy}" if remark.remedy else ""))
        return [printable(line) for line in said]
