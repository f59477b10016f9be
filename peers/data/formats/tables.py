"""Reads rows of tables: CSV and TSV as spreadsheets write them, and Parquet.

A table in text has a header row that names its columns. Titles and empty rows above it are skipped. Cells are separated
by commas, semicolons, tabs or bars, whichever gives a valid header. A row that does not fit the header is refused: one
of its texts was cut at an unknown place.
"""

import csv
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, BinaryIO

from peers.data.formats.compressed import PackedError, chunks, faults_of, unpacked
from peers.data.formats.lines import MAX_CHARACTERS
from swarm.errors import DataError
from swarm.sovereignty.formats import Packed

Row = Mapping[str, Any]
_DELIMITERS = ",;\t|"
_NOWHERE = "\x1f"
"""Separator for a table with one column, where commas are text."""
_MOST_ABOVE = 50
"""Lines that are searched for a header."""
_ROWS_AT_ONCE = 64


@dataclass(frozen=True)
class _Header:
    delimiter: str
    cells: Sequence[str]
    lines: int
    """The header's last line."""
    is_spaced: bool
    """Whether a space follows each delimiter."""


def csv_rows(lines: Iterator[str], name: str, wanted: Collection[str]) -> Iterator[tuple[str, Row]]:
    """The wanted cells of each row by column, with the row's place. Empty rows are left out.

    Args:
        lines: the file's lines, with their ends.
        wanted: columns, of which the table must have at least one.

    Raises:
        DataError: the table has none of the columns, or a row does not fit the header.
    """
    csv.field_size_limit(MAX_CHARACTERS)  # for the whole process; Python's own limit is 131,072
    above: list[str] = []
    empty = 0
    for line in lines:
        if not above and not line.strip():
            empty += 1
            continue
        above.append(line)
        if len(above) == _MOST_ABOVE or sum(map(len, above)) > MAX_CHARACTERS:
            break
    if not above:
        return
    header = _header(above, f"{name}, line {empty + 1}", wanted)
    places = {column: header.cells.index(column) for column in wanted if column in header.cells}
    rows = csv.reader(
        chain(above[header.lines :], lines),
        delimiter=header.delimiter,
        skipinitialspace=header.is_spaced,
        strict=True,
    )
    begins = empty + header.lines + 1
    while True:
        where = f"{name}, line {begins}"
        try:
            cells = next(rows, None)
        except csv.Error as error:
            raise DataError(f"{where}: {_cause(error)}") from None
        if cells is None:
            return
        begins = empty + header.lines + rows.line_num + 1
        if not any(map(str.strip, cells)):
            continue
        if any(cells[len(header.cells) :]):
            raise DataError(
                f"{where}: {len(cells)} cells under a header of {len(header.cells)}: "
                "a text that holds the separator needs quotation marks around it"
            )
        if len(cells) <= max(places.values()):
            raise DataError(
                f"{where}: the row ends before its column {header.cells[max(places.values())]!r}: "
                "a text with a line end in it needs quotation marks around it"
            )
        yield where, {column: cells[place] for column, place in places.items()}


def _header(above: Sequence[str], where: str, wanted: Collection[str]) -> _Header:
    """The first row that names a wanted column. Only titles may stand above it."""
    first = above[0].strip().lower()
    is_told = first.startswith("sep=") and len(first) == 5  # Excel's own way to name the separator
    found = [_header_by(delimiter, above, is_told, wanted) for delimiter in (first[-1] if is_told else _DELIMITERS)]
    headers = [header for header in found if header is not None]
    if not headers:
        called = " or ".join(map(repr, sorted(wanted)))
        raise DataError(f"{where}: no header row with a column {called}: name the column as `field` in the policy")
    header = min(headers, key=lambda header: (header.lines, -len(header.cells)))
    if twice := next((cell for cell in wanted if header.cells.count(cell) > 1), ""):
        raise DataError(f"{where}: two columns are called {twice!r}")
    return header


def _header_by(delimiter: str, above: Sequence[str], skipped: int, wanted: Collection[str]) -> _Header | None:
    """The header, if this delimiter separates the cells."""
    rows = csv.reader(above[skipped:], delimiter=delimiter)
    for row in rows:
        cells = [_as_wanted(cell.strip(), wanted) for cell in row]
        if not set(cells).isdisjoint(wanted):
            is_spaced = len(row) > 1 and all(cell.startswith(" ") for cell in row[1:])
            return _Header(delimiter if len(cells) > 1 else _NOWHERE, cells, rows.line_num + skipped, is_spaced)
        if sum(map(bool, cells)) > 1:
            break
    return None


def _as_wanted(cell: str, wanted: Collection[str]) -> str:
    """The spelling in `wanted` of a column's name: people write "Text" above a column."""
    return next((column for column in wanted if column.lower() == cell.lower()), cell)


def _cause(error: csv.Error) -> str:
    if "expected after" in str(error):
        return "a quotation mark within a text in quotation marks: write it twice"
    if "unexpected end" in str(error) or "field limit" in str(error):
        return "a quotation mark opens a text, and none closes it"
    return "not a row of a table"


def parquet_rows(file: BinaryIO, name: str, packed: Packed, wanted: Collection[str]) -> Iterator[tuple[str, Row]]:
    """The wanted columns of each row, with the row's number.

    Raises:
        DataError: the file has none of the columns, or is damaged.
    """
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise DataError(f"{name}: Parquet needs pip install 'tapestry-swarm[build]' (pyarrow)") from None
    source: Any = file
    faults: tuple[type[Exception], ...] = ()
    if packed:
        try:
            for _ in chunks(file, packed):
                pass  # checks that the file can be unpacked, and is not endless
        except PackedError as error:
            raise DataError(f"{name}: {error}") from None
        file.seek(0)
        source, faults = unpacked(file, packed), faults_of(packed)
    number = 0
    try:
        # Buffered, since otherwise a whole column of a row group is read at once.
        with pyarrow.parquet.ParquetFile(source, buffer_size=2**20, pre_buffer=False) as table:
            columns = [column for column in table.schema_arrow.names if column in wanted]
            if not columns:
                found = ", ".join(table.schema_arrow.names) or "none at all"
                raise DataError(f"{name} has no column {' or '.join(map(repr, sorted(wanted)))}, but {found}")
            for batch in table.iter_batches(_ROWS_AT_ONCE, columns=columns, use_threads=False):
                for cells in batch.to_pylist():
                    row = {column: _as_text(cell) for column, cell in cells.items()}
                    number += 1
                    yield f"{name}, row {number}", row
    except (OSError, ValueError, pyarrow.ArrowException, *faults) as error:
        cause = next(iter(str(error).splitlines()), type(error).__name__)
        raise DataError(f"{name}, after row {number}: not a readable Parquet file: {cause}") from None


def _as_text(cell: Any) -> Any:
    """Some writers store text as bytes."""
    return cell.decode() if isinstance(cell, bytes) else cell
