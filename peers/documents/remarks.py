"""Collects *remarks*: notices about data files that could be read, but with skipped rows, unused fields or guesses.

The readers of all formats count their remarks in one `Remarks` object, which can word them in two ways. `Remarks.lines`
names files and fields, and is only for the data's owner. `Remarks.anonymous_lines` has just the totals, because a
trainer's warnings pass through the node, which must learn nothing about the data.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Any, NamedTuple

from swarm.errors import DataError
from swarm.sovereignty.files.data_folder import format_file_count
from swarm.text.escaping import printable

_MAX_NAMED_FILES = 20
"""The number of files that one sentence names."""
_MAX_FIELDS = 40
"""The number of fields that are counted separately in one file. Keys may be data, and differ in every row."""


class Remark(NamedTuple):
    """A kind of event that is counted for each file. It is printed as "WHAT: 3 in a.pdf, 1 in b.pdf; REMEDY"."""

    what: str
    """A description such as "pages without text". It may reach the node, so it must hold nothing from a file."""
    remedy: str = ""
    field: str = ""
    """The field concerned, if any. Such a remark gets a sentence for each file, which only the data's owner sees."""
    is_routine: bool = False
    """Whether it gives the owner no reason to look at a file. Only its total is then printed."""


NO_PROSE = Remark("spreadsheets that are no prose are left out", is_routine=True)


class MailPlace(NamedTuple):
    """Where a mail is in its mailbox."""

    number: int
    """The first mail has the number 1. Deleted mail counts too."""
    offset: int
    """The number of bytes before it, after any decompression."""

    def __str__(self) -> str:
        return f"mail {self.number} at byte {self.offset}"


class Unreadable(NamedTuple):
    """A file, or one mail of a mailbox, that cannot be read."""

    name: str
    """The file's name."""
    cause: str
    mail: MailPlace | None = None
    may_differ: bool = False
    """Whether another attempt might succeed, as after a limit on time."""

    def __str__(self) -> str:
        place = self.name if self.mail is None else f"{self.name}, {self.mail}"
        return f"{place}: {self.cause}"


class UnreadableError(DataError):
    """A document cannot be read."""

    def __init__(self, document: Unreadable, advice: str = "") -> None:
        super().__init__(f"{document}. {advice}" if advice else str(document))
        self.document = document


def _refuse(document: Unreadable) -> None:
    raise UnreadableError(document)


def format_counts_by_file(counts: Counter[str]) -> str:
    """Return the largest counts as text, such as "3 in a.jsonl, 1 in b.jsonl"."""
    folder = _common_folder(counts)
    largest = counts.most_common(_MAX_NAMED_FILES)
    entries = [f"{count:,} in {name.removeprefix(folder)}" for name, count in largest]
    rest = counts.total() - sum(count for _, count in largest)
    if rest:
        entries.append(f"{rest:,} in {len(counts) - len(largest):,} more")
    return ", ".join(entries)


def _common_folder(names: Iterable[str]) -> str:
    """Return the folder that all paths share, with its final slash.

    Messages omit only this much of a path, because the splits of a data set often have files of the same name.
    """
    folders_by_path = [name.split("/")[:-1] for name in names]
    shared = ""
    for folders in zip(*folders_by_path, strict=False):
        if len(set(folders)) > 1:
            break
        shared += f"{folders[0]}/"
    return shared


class Remarks:
    """The remarks on a set of files. Each count is the highest of any one reading, so rereading a file adds nothing."""

    def __init__(self, check: Callable[[Any], Iterable[Remark]] = lambda _: ()) -> None:
        self.check = check
        """Returns remarks on the parts of a row that the model would not learn. See `peers.data.chat.ModelCheck`."""
        self.on_unreadable: Callable[[Unreadable], None] = _refuse
        """Called for a document that cannot be read. Only a command that trains on nothing may let reading continue."""
        self._skipped_rows: dict[str, int] = {}
        self._guesses: dict[str, str] = {}
        self.counts: dict[Remark, dict[str, int]] = {}
        """How often each remark applies, by the file's name."""

    def count(self, name: str, remark: Remark, so_far: int) -> None:
        """Note how often a remark has applied since the beginning of a file."""
        if so_far:
            files = self.counts.setdefault(remark, {})
            files[name] = max(so_far, files.get(name, 0))

    def counter(self, name: str) -> Callable[[Iterable[Remark]], None]:
        """Return a function that counts remarks during one reading of a file. Call it with the remarks of each row."""
        totals: dict[Remark, int] = {}

        def count_row(row_remarks: Iterable[Remark]) -> None:
            counted_in_row: set[Remark] = set()
            for remark in row_remarks:
                if len(totals) >= _MAX_FIELDS and remark.field and remark not in totals:
                    remark = remark._replace(field="...")
                if remark not in counted_in_row:
                    counted_in_row.add(remark)
                    total = totals.get(remark, 0) + 1
                    totals[remark] = total
                    self.count(name, remark, total)

        return count_row

    def note_skipped(self, name: str, rows: int) -> None:
        """Note that this many rows have had no text since the beginning of a file."""
        self._skipped_rows[name] = max(rows, self._skipped_rows.get(name, 0))

    def note_guess(self, name: str, sentence: str) -> None:
        """Note that a table can be read in two ways. The sentence says which one was chosen."""
        self._guesses[name] = sentence

    def skipped_in(self, name: str) -> int:
        """Return the number of rows without text in one file."""
        return self._skipped_rows.get(name, 0)

    def counts_in(self, name: str) -> dict[Remark, int]:
        """Return how often each remark applies to one file."""
        return {remark: files[name] for remark, files in self.counts.items() if name in files}

    @property
    def skipped_rows(self) -> int:
        """The number of rows without text in all files."""
        return sum(self._skipped_rows.values())

    @property
    def anonymous_lines(self) -> list[str]:
        """A sentence for each cause, without the names of files or fields, which are private."""
        lines: list[str] = []
        if self._skipped_rows:
            lines.append(f"rows skipped, since their text is null or empty: {self.skipped_rows:,}")
        if self._guesses:
            lines.append(f"tables whose quotation marks can be read in two ways: {len(self._guesses):,}")
        for remark, files in self.counts.items():
            if not remark.field and not remark.is_routine:
                lines.append(f"{remark.what}: {sum(files.values()):,}")
        return [f"{line} (`tapestry data show` names the files)" for line in lines]

    @property
    def lines(self) -> list[str]:
        """A sentence for each cause with its files, safe to print on a terminal."""
        lines: list[str] = []
        if self.skipped_rows:
            files = format_file_count([PurePath(name) for name in self._skipped_rows])
            lines.append(f"skips {_format_rows(self.skipped_rows)} whose text is null or empty, in {files}")
        if self._guesses:
            first, *others = self._guesses
            sentence = self._guesses[first]
            if others:
                sentence += f"; so for {format_file_count([PurePath(name) for name in others])}"
            lines.append(sentence)
        for (what, remedy), counts_by_file in self._group_by_cause().items():
            lines += _describe_cause(what, remedy, counts_by_file)
        for remark, files in self.counts.items():
            if remark.is_routine:
                lines.append(f"{remark.what}: {sum(files.values()):,}")
        return [printable(line) for line in lines]

    def _group_by_cause(self) -> dict[tuple[str, str], dict[str, Counter[str]]]:
        """Return the counts by a remark's description and remedy, then by a file's short name, then by field."""
        notable = {remark: files for remark, files in self.counts.items() if not remark.is_routine}
        folder = _common_folder(name for files in notable.values() for name in files)
        causes: dict[tuple[str, str], dict[str, Counter[str]]] = {}
        for remark, files in notable.items():
            for name, count in files.items():
                counts_by_file = causes.setdefault((remark.what, remark.remedy), {})
                counts_by_field = counts_by_file.setdefault(name.removeprefix(folder), Counter())
                counts_by_field[remark.field] = count
        return causes


def _describe_cause(what: str, remedy: str, counts_by_file: dict[str, Counter[str]]) -> list[str]:
    """Return one sentence for all files, or one for each file if the remark concerns fields."""
    files = list(counts_by_file.items())[:_MAX_NAMED_FILES]
    others = list(counts_by_file.values())[_MAX_NAMED_FILES:]
    if others:
        files.append((f"{len(others):,} more", sum(others, Counter[str]())))

    lines: list[str] = []
    _, first_counts = files[0]
    if "" in first_counts:  # the remark has no field
        lines.append(f"{what}: " + ", ".join(f"{counts['']:,} in {name}" for name, counts in files))
    else:
        for name, counts in files:
            fields = [f"{field!r} in {_format_rows(rows)}" for field, rows in counts.most_common(_MAX_FIELDS + 1)]
            lines.append(f"{name}: {what}: {', '.join(fields)}")
    if remedy:
        lines[-1] += f"; {remedy}"
    return lines


def _format_rows(count: int) -> str:
    return "1 row" if count == 1 else f"{count:,} rows"
