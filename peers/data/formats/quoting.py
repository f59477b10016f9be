"""Splits the lines of a table into cells, and finds out what its quotation marks mean.

Spreadsheets and pandas put quotation marks around a cell, and double those within. Many scripts write TSV without any
quoting, so a quotation mark there is text. Read the wrong way, such a table has rows and columns inside its texts.

Both ways agree until a cell begins with a quotation mark. The lines from there on decide for the whole file. A later
row that contradicts the decision is refused, and so is a table that both ways fit with different rows.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from peers.data.formats.remarks import Remarks
from swarm.errors import DataError
from swarm.sovereignty.policy import Quoting

_LOOKAHEAD_CHARACTERS = 2**20
_AS_TEXT = 'if quotation marks are text in this table, set quoting = "none" in the policy'
_AS_CSV = 'if quotation marks enclose cells in this table, set quoting = "csv" in the policy'
_ESCAPED = re.compile(r'"[^"]*+(?:""[^"]*+)++"')
_WORTH_QUOTING = re.compile(r"[,;\t|\r\n]|^\s|\s$|^$")
"""Cells that some writer encloses: Excel does so for a comma, also in TSV."""


@dataclass(frozen=True)
class TableLayout:
    delimiter: str
    columns: int
    last_wanted: int
    """The place of the last column that is read. A row may end behind it."""
    is_spaced: bool
    """Whether a space follows each delimiter."""

    def split(self, line: str) -> list[str]:
        cells = line.rstrip("\r\n").split(self.delimiter)
        return [cell.lstrip(" ") for cell in cells] if self.is_spaced else cells


@dataclass(frozen=True)
class _Record:
    """A row as CSV reads it."""

    lines: Sequence[str]
    cells: Sequence[str]

    def encloses(self, cell: str) -> bool:
        return '"' + cell.replace('"', '""') + '"' in "".join(self.lines)

    @property
    def has_escapes(self) -> bool:
        return any('"' in cell and self.encloses(cell) for cell in self.cells)

    def swallows(self, layout: TableLayout) -> bool:
        """Whether a cell holds separators, while each line is a row by itself too."""
        if not any(layout.delimiter in cell for cell in self.cells):
            return False
        counts = [len(layout.split(line)) for line in self.lines if line.strip()]
        fitting = sum(layout.last_wanted < count <= layout.columns for count in counts)
        return 2 * fitting > len(counts)


class Splitter:
    """Splits one table."""

    def __init__(self, name: str, layout: TableLayout, quoting: Quoting, remarks: Remarks) -> None:
        self._name, self._layout, self._remarks = name, layout, remarks
        self._quoting = quoting
        self._is_guessed = quoting == "auto"
        self._has_bare_marks = False
        """Whether a quotation mark stood within a cell that is not enclosed. No quoting writer leaves one."""
        self._has_escapes = False
        """Whether a cell was enclosed and had doubled marks within, which only a quoting writer makes."""

    @property
    def other_way(self) -> str:
        """The end of a message about a row that does not fit, with the setting that may mend it."""
        if not self._is_guessed or self._quoting == "auto":
            return ""
        return f"; {_AS_TEXT if self._quoting == 'csv' else _AS_CSV}"

    def rows(self, lines: Iterator[str], number: int) -> Iterator[tuple[int, Sequence[str]]]:
        """The cells of each row, with the number of its first line. `number` is that of the first of `lines`."""
        if self._quoting == "auto":
            for line in lines:
                cells = self._layout.split(line)
                if '"' in line and any(cell.startswith('"') for cell in cells):
                    ahead = _ahead(chain([line], lines))
                    self._quoting = self._decide(ahead, f"{self._name}, line {number}")
                    lines = chain(ahead, lines)
                    break
                self._has_bare_marks |= '"' in line
                yield number, cells
                number += 1
        yield from self._quoted(lines, number) if self._quoting == "csv" else self._unquoted(lines, number)

    def _unquoted(self, lines: Iterator[str], first: int) -> Iterator[tuple[int, Sequence[str]]]:
        for number, line in enumerate(lines, first):
            cells = self._layout.split(line)
            if self._is_guessed and '""' in line and any(map(_ESCAPED.fullmatch, cells)):
                raise DataError(f"{self._name}, line {number}: quoted, unlike earlier rows: {_AS_CSV}; {_AS_TEXT}")
            yield number, cells

    def _quoted(self, lines: Iterator[str], number: int) -> Iterator[tuple[int, Sequence[str]]]:
        try:
            for record in _records(lines, self._layout):
                if self._is_guessed and self._is_doubtful(record):
                    cause = "a quotation mark opens a text that would take in other cells"
                    raise DataError(f"{self._name}, line {number}: {cause}: {_AS_TEXT}; {_AS_CSV}")
                yield number, record.cells
                number += len(record.lines)
        except csv.Error as error:
            raise DataError(f"{self._name}, line {number}: {_cause(error)}; {_AS_TEXT}") from None

    def _is_doubtful(self, record: _Record) -> bool:
        if not record.swallows(self._layout):
            self._has_escapes = self._has_escapes or record.has_escapes
            return False
        # In a table that is surely quoted, texts such as source code have lines that look like rows.
        return not self._has_escapes or (len(record.lines) > 1 and _is_numbered(record.lines, self._layout))

    def _decide(self, ahead: Sequence[str], where: str) -> Quoting:
        layout = self._layout
        records: list[_Record] = []
        is_malformed = False
        try:
            for record in _records(ahead, layout):
                records.append(record)  # the records before an error count
        except csv.Error as error:
            is_cut_here = "unexpected end" in str(error) and sum(map(len, ahead)) >= _LOOKAHEAD_CHARACTERS
            is_malformed = not is_cut_here or (not records and layout.columns > 1)
        self._has_escapes = any(record.has_escapes and not record.swallows(layout) for record in records)
        if self._has_escapes or any(len(layout.split(line)) != layout.columns for line in ahead if line.strip()):
            return "csv"
        if not is_malformed and any(record.has_escapes for record in records):
            return "csv"
        if is_malformed or self._has_bare_marks or any('"' in cell for record in records for cell in record.cells):
            return "none"
        if swallowing := [record for record in records if record.swallows(layout)]:
            if not all(_is_numbered(record.lines, layout) for record in swallowing):
                return "csv"  # which refuses the first of them
        elif _looks_enclosed(records, layout):
            self._remarks.note_guess(self._name, f"{where}: quotation marks around a cell are taken off; {_AS_TEXT}")
            return "csv"
        self._remarks.note_guess(self._name, f"{where}: quotation marks are kept as text; {_AS_CSV}")
        return "none"


def _ahead(lines: Iterator[str]) -> list[str]:
    found: list[str] = []
    size = 0
    for line in lines:
        found.append(line)
        size += len(line)
        if size >= _LOOKAHEAD_CHARACTERS:
            break
    return found


def _records(lines: Iterable[str], layout: TableLayout) -> Iterator[_Record]:
    """Raises csv.Error."""
    taken: list[str] = []

    def noted() -> Iterator[str]:
        for line in lines:
            taken.append(line)
            yield line

    for cells in csv.reader(noted(), delimiter=layout.delimiter, skipinitialspace=layout.is_spaced, strict=True):
        yield _Record(taken.copy(), cells)
        taken.clear()


def _is_numbered(lines: Sequence[str], layout: TableLayout) -> bool:
    """Whether some column has an id of one shape in all these lines, as rows have and lines of one text have not."""
    columns = zip(*(layout.split(line) for line in lines if line.strip()), strict=False)
    shapes = ({re.sub(r"\d+", "0", cell) for cell in column} for column in columns)
    return any(len(shape) == 1 and "0" in min(shape) for shape in shapes)


def _looks_enclosed(records: Sequence[_Record], layout: TableLayout) -> bool:
    """Whether a writer had a reason for all these quotation marks, or has put them around every text."""
    rows = [record for record in records if len(record.cells) > layout.last_wanted]
    if len(rows) > 1 and all(row.encloses(row.cells[layout.last_wanted]) for row in rows):
        return True
    return all(_WORTH_QUOTING.search(cell) for row in rows for cell in row.cells if row.encloses(cell))


def _cause(error: csv.Error) -> str:
    if "expected after" in str(error):
        return "a quotation mark within a text in quotation marks: write it twice"
    if "field limit" in str(error):
        return f"a quotation mark opens a text, and none closes it within {csv.field_size_limit():,} characters"
    if "unexpected end" in str(error):
        return "a quotation mark opens a text, and none closes it"
    return "not a row of a table"
