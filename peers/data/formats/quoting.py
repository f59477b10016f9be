"""Splits the lines of a table into cells, and works out what its quotation marks mean.

Spreadsheets and pandas put quotation marks around a cell, and double those within it. Many scripts, however, write TSV
without any quoting, so that a quotation mark is ordinary text. If such a table is read the wrong way, whole rows and
columns end up inside its texts.

The policy's setting `quoting` chooses the reading: "csv" for the first kind of table, and "none" for the second. With
"auto" it is guessed. Both readings agree until a cell begins with a quotation mark, and the lines from there on decide
for the whole file. A later row that contradicts the guess is refused, and so is a table that fits both readings with
different rows.

Below, a cell is *enclosed* if it is written in quotation marks, and an *escape* is a doubled mark within such a cell.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from peers.documents.remarks import Remarks
from swarm.errors import DataError
from swarm.sovereignty.policy import Quoting

_LOOKAHEAD_CHARACTERS = 2**20
_AS_TEXT = 'if quotation marks are text in this table, set quoting = "none" in the policy'
_AS_CSV = 'if quotation marks enclose cells in this table, set quoting = "csv" in the policy'
_CELL_WITH_ESCAPES = re.compile(r'"[^"]*+(?:""[^"]*+)++"')
_WORTH_QUOTING = re.compile(r"[,;\t|\r\n]|^\s|\s$|^$")
"""Matches the cells that some writer would enclose. Excel, for example, does so for a comma even in TSV."""
_NumberedCells = Iterator[tuple[int, Sequence[str]]]


@dataclass(frozen=True)
class TableLayout:
    """What a table's header says about the shape of its rows."""

    delimiter: str
    columns: int
    last_wanted: int
    """The index of the last column that is read. A row may end after it."""
    is_spaced: bool
    """Whether a space follows each delimiter."""

    def split(self, line: str) -> list[str]:
        """Split a line at every delimiter, treating quotation marks as text."""
        cells = line.rstrip("\r\n").split(self.delimiter)
        return [cell.lstrip(" ") for cell in cells] if self.is_spaced else cells


@dataclass(frozen=True)
class _CsvRow:
    """A row as it is read with CSV quoting, together with the lines that it spans."""

    lines: Sequence[str]
    cells: Sequence[str]

    def is_enclosed(self, cell: str) -> bool:
        """Return whether one of the cells was written in quotation marks."""
        return '"' + cell.replace('"', '""') + '"' in "".join(self.lines)

    @property
    def has_escapes(self) -> bool:
        """Whether an enclosed cell has doubled quotation marks, which only a quoting writer produces."""
        return any('"' in cell and self.is_enclosed(cell) for cell in self.cells)

    def may_swallow_cells(self, layout: TableLayout) -> bool:
        """Return whether this row may really be several cells or rows that a stray quotation mark has joined.

        That is so if a cell contains delimiters, although most of the row's lines would also be valid without quoting.
        """
        if not any(layout.delimiter in cell for cell in self.cells):
            return False
        cell_counts = [len(layout.split(line)) for line in self.lines if line.strip()]
        fitting = [count for count in cell_counts if layout.last_wanted < count <= layout.columns]
        return 2 * len(fitting) > len(cell_counts)


class Splitter:
    """Splits the lines of one table into rows, and guesses its quoting if that is "auto"."""

    def __init__(self, name: str, layout: TableLayout, quoting: Quoting, remarks: Remarks) -> None:
        self._name = name
        self._layout = layout
        self._remarks = remarks
        self._quoting = quoting
        self._is_guessed = quoting == "auto"
        self._has_bare_quotes = False
        """Whether a cell that is not enclosed had a quotation mark in it. A quoting writer never leaves one."""
        self._has_escapes = False
        """Whether a row has proved, by `_CsvRow.has_escapes`, that the table is quoted."""

    @property
    def quoting_hint(self) -> str:
        """The end of a message about a misfitting row. If the quoting was guessed, it suggests the other setting."""
        if not self._is_guessed or self._quoting == "auto":
            return ""
        return f"; {_AS_TEXT if self._quoting == 'csv' else _AS_CSV}"

    def rows(self, lines: Iterator[str], number: int) -> _NumberedCells:
        """Yield each row's line number and cells. `number` is that of the first line. Raises DataError."""
        if self._quoting == "auto":
            for line in lines:
                cells = self._layout.split(line)
                if '"' in line and any(cell.startswith('"') for cell in cells):
                    lookahead = _read_lookahead(chain([line], lines))
                    self._quoting = self._guess_quoting(lookahead, f"{self._name}, line {number}")
                    lines = chain(lookahead, lines)
                    break
                self._has_bare_quotes |= '"' in line
                yield number, cells
                number += 1

        if self._quoting == "csv":
            yield from self._quoted_rows(lines, number)
        else:
            yield from self._unquoted_rows(lines, number)

    def _unquoted_rows(self, lines: Iterator[str], first_number: int) -> _NumberedCells:
        for number, line in enumerate(lines, first_number):
            cells = self._layout.split(line)
            if self._is_guessed and '""' in line and any(map(_CELL_WITH_ESCAPES.fullmatch, cells)):
                raise DataError(f"{self._name}, line {number}: quoted, unlike earlier rows: {_AS_CSV}; {_AS_TEXT}")
            yield number, cells

    def _quoted_rows(self, lines: Iterator[str], number: int) -> _NumberedCells:
        try:
            for row in _read_csv(lines, self._layout):
                if self._is_guessed and self._contradicts_quoting(row):
                    cause = "a quotation mark opens a text that would take in other cells"
                    raise DataError(f"{self._name}, line {number}: {cause}: {_AS_TEXT}; {_AS_CSV}")
                yield number, row.cells
                number += len(row.lines)
        except csv.Error as error:
            raise DataError(f"{self._name}, line {number}: {_explain(error)}; {_AS_TEXT}") from None

    def _contradicts_quoting(self, row: _CsvRow) -> bool:
        """Return whether a row casts doubt on the guess that the table is quoted. Also note evidence for the guess."""
        if not row.may_swallow_cells(self._layout):
            self._has_escapes = self._has_escapes or row.has_escapes
            return False
        if not self._has_escapes:
            return True
        # Even in a table that is surely quoted, texts such as source code have lines that look like rows.
        return len(row.lines) > 1 and _has_id_column(row.lines, self._layout)

    def _guess_quoting(self, lookahead: Sequence[str], where: str) -> Quoting:
        """Decide how to read the table, from the lines that follow the first cell with a leading quotation mark."""
        layout = self._layout
        rows, is_malformed = _try_read_csv(lookahead, layout)

        # Evidence of quoting: doubled marks, or lines that do not fit the header without it.
        self._has_escapes = any(row.has_escapes and not row.may_swallow_cells(layout) for row in rows)
        if self._has_escapes or any(len(layout.split(line)) != layout.columns for line in lookahead if line.strip()):
            return "csv"
        if not is_malformed and any(row.has_escapes for row in rows):
            return "csv"

        # Evidence against it: marks that a quoting writer would not have left.
        if is_malformed or self._has_bare_quotes or any('"' in cell for row in rows for cell in row.cells):
            return "none"

        # Both readings fit, so the user is told which one we take.
        swallowing = [row for row in rows if row.may_swallow_cells(layout)]
        if swallowing:
            if not all(_has_id_column(row.lines, layout) for row in swallowing):
                return "csv"  # `_quoted_rows` then refuses the first of these rows as ambiguous
        elif _looks_enclosed(rows, layout):
            self._remarks.note_guess(self._name, f"{where}: quotation marks around a cell are taken off; {_AS_TEXT}")
            return "csv"
        self._remarks.note_guess(self._name, f"{where}: quotation marks are kept as text; {_AS_CSV}")
        return "none"


def _read_lookahead(lines: Iterator[str]) -> list[str]:
    lookahead: list[str] = []
    size = 0
    for line in lines:
        lookahead.append(line)
        size += len(line)
        if size >= _LOOKAHEAD_CHARACTERS:
            break
    return lookahead


def _read_csv(lines: Iterable[str], layout: TableLayout) -> Iterator[_CsvRow]:
    """Yield the rows that strict CSV quoting gives. Raises csv.Error."""
    row_lines: list[str] = []

    def remember_lines() -> Iterator[str]:
        for line in lines:
            row_lines.append(line)
            yield line

    reader = csv.reader(remember_lines(), delimiter=layout.delimiter, skipinitialspace=layout.is_spaced, strict=True)
    for cells in reader:
        yield _CsvRow(row_lines.copy(), cells)
        row_lines.clear()


def _try_read_csv(lookahead: Sequence[str], layout: TableLayout) -> tuple[list[_CsvRow], bool]:
    """Return the rows before the first error, and whether there is one that the lookahead's end does not explain."""
    rows: list[_CsvRow] = []
    try:
        for row in _read_csv(lookahead, layout):
            rows.append(row)
    except csv.Error as error:
        is_cut_by_lookahead = "unexpected end" in str(error) and sum(map(len, lookahead)) >= _LOOKAHEAD_CHARACTERS
        return rows, not is_cut_by_lookahead or (not rows and layout.columns > 1)
    return rows, False


def _has_id_column(lines: Sequence[str], layout: TableLayout) -> bool:
    """Return whether some column looks like an id in every line, such as "doc17" and "doc18".

    That suggests that the lines are separate rows, and not the lines of one text.
    """
    split_lines = [layout.split(line) for line in lines if line.strip()]
    for column in zip(*split_lines, strict=False):
        patterns = {re.sub(r"\d+", "0", cell) for cell in column}
        if len(patterns) == 1 and "0" in patterns.pop():
            return True
    return False


def _looks_enclosed(rows: Sequence[_CsvRow], layout: TableLayout) -> bool:
    """Return whether a writer has put quotation marks around every text, or had a reason for each pair."""
    full_rows = [row for row in rows if len(row.cells) > layout.last_wanted]
    if len(full_rows) > 1 and all(row.is_enclosed(row.cells[layout.last_wanted]) for row in full_rows):
        return True
    enclosed_cells = (cell for row in full_rows for cell in row.cells if row.is_enclosed(cell))
    return all(map(_WORTH_QUOTING.search, enclosed_cells))


def _explain(error: csv.Error) -> str:
    if "expected after" in str(error):
        return "a quotation mark within a text in quotation marks: write it twice"
    if "field limit" in str(error):
        return f"a quotation mark opens a text, and none closes it within {csv.field_size_limit():,} characters"
    if "unexpected end" in str(error):
        return "a quotation mark opens a text, and none closes it"
    return "not a row of a table"
