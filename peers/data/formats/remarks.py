"""Collects what readers have to say about files that they did read: what they left out, and guesses."""

import os
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Any, NamedTuple

from swarm.sovereignty.files.data_folder import format_file_count
from swarm.text.escaping import printable

_MAX_NAMED = 20
"""Files that one sentence names."""
_MAX_FIELDS = 40
"""Fields that are counted apart in one file. Keys may be data, and differ in every row."""


class Remark(NamedTuple):
    """Something that is counted for each file. It reads "WHAT: 3 in a.pdf, 1 in b.pdf; REMEDY"."""

    what: str
    """Such as "pages without text". It may pass the node, so it holds nothing from a file."""
    remedy: str = ""
    field: str = ""
    """With a field, each file gets a sentence, and only the data's owner sees it."""


def format_counts_by_file(counts: Counter[str]) -> str:
    """Such as "3 in a.jsonl, 1 in b.jsonl"."""
    above, most = _common_folder(counts), counts.most_common(_MAX_NAMED)
    places = [f"{count:,} in {name.removeprefix(above)}" for name, count in most]
    if rest := counts.total() - sum(count for _, count in most):
        places.append(f"{rest:,} in {len(counts) - len(most):,} more")
    return ", ".join(places)


def _common_folder(names: Iterable[str]) -> str:
    """Only this is left out of a name, because the splits of a data set often have files of the same name."""
    return "".join(os.path.commonprefix(list(names)).rpartition("/")[:2])  # noqa: RUF071


class Remarks:
    """Remarks by file, so a file that is read twice counts once."""

    def __init__(self, check: Callable[[Any], Iterable[Remark]] = lambda _: ()) -> None:
        self.check = check
        """Says what a model would not learn of a row's text or conversation: `peers.data.chat.ModelCheck`."""
        self._skipped: dict[str, int] = {}
        self._guesses: dict[str, str] = {}
        self.counts: dict[Remark, dict[str, int]] = {}
        """By the file's name."""

    def count(self, name: str, remark: Remark, so_far: int) -> None:
        """Notes how often a remark has applied since the beginning of a file."""
        if so_far:
            files = self.counts.setdefault(remark, {})
            files[name] = max(so_far, files.get(name, 0))

    def counter(self, name: str) -> Callable[[Iterable[Remark]], None]:
        """For one reading of a file from its beginning. Call it once for each row, with that row's remarks."""
        so_far: dict[Remark, int] = {}

        def count_row(found: Iterable[Remark]) -> None:
            seen: set[Remark] = set()
            for remark in found:
                if len(so_far) >= _MAX_FIELDS and remark.field and remark not in so_far:
                    remark = remark._replace(field="...")
                if remark not in seen:
                    seen.add(remark)
                    count = so_far[remark] = so_far.get(remark, 0) + 1
                    self.count(name, remark, count)

        return count_row

    def note_skipped(self, name: str, rows: int) -> None:
        """Notes that so many rows of a file had no text so far."""
        self._skipped[name] = max(rows, self._skipped.get(name, 0))

    def note_guess(self, name: str, sentence: str) -> None:
        """Notes that a file can be read in two ways."""
        self._guesses[name] = sentence

    def skipped_in(self, name: str) -> int:
        return self._skipped.get(name, 0)

    @property
    def skipped_rows(self) -> int:
        return sum(self._skipped.values())

    @property
    def anonymous_lines(self) -> list[str]:
        """The same for a trainer, whose warnings pass the node: names of files are private."""
        said = [f"rows skipped, since their text is null or empty: {self.skipped_rows:,}"] if self._skipped else []
        if self._guesses:
            said.append(f"tables whose quotation marks can be read in two ways: {len(self._guesses):,}")
        said += [f"{each.what}: {sum(files.values()):,}" for each, files in self.counts.items() if not each.field]
        return [f"{line} (`tapestry data show` names the files)" for line in said]

    @property
    def lines(self) -> list[str]:
        """A sentence for each cause, safe for a terminal."""
        said: list[str] = []
        if rows := self.skipped_rows:
            files = format_file_count([PurePath(name) for name in self._skipped])
            said.append(f"skips {rows:,} {'row' if rows == 1 else 'rows'} whose text is null or empty, in {files}")
        if self._guesses:
            first, *others = self._guesses
            said.append(self._guesses[first])
            said[-1] += f"; so for {format_file_count([PurePath(name) for name in others])}" if others else ""
        above = len(_common_folder(name for files in self.counts.values() for name in files))
        causes: dict[tuple[str, str], dict[str, Counter[str]]] = {}
        for remark, files in self.counts.items():
            for name, count in files.items():
                causes.setdefault(remark[:2], {}).setdefault(name[above:], Counter())[remark.field] = count
        for (what, remedy), files in causes.items():
            places = list(files.items())[:_MAX_NAMED]
            if rest := list(files.values())[_MAX_NAMED:]:
                places.append((f"{len(rest):,} more", sum(rest, Counter[str]())))
            if "" in places[0][1]:
                said.append(f"{what}: " + ", ".join(f"{fields['']:,} in {name}" for name, fields in places))
            else:
                for name, fields in places:
                    most = fields.most_common(_MAX_FIELDS + 1)
                    counts = (f"{field!r} in {rows:,} {'row' if rows == 1 else 'rows'}" for field, rows in most)
                    said.append(f"{name}: {what}: {', '.join(counts)}")
            said[-1] += f"; {remedy}" if remedy else ""
        return [printable(line) for line in said]
