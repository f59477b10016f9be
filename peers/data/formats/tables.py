"""Reads rows of tables in text: CSV and TSV as spreadsheets and scripts write them.

A table has a header row that names its columns. Titles and empty rows above it are skipped. Cells are separated by
commas, semicolons, tabs or bars, whichever gives a valid header. A row that does not fit the header is refused: one of
its texts was cut at an unknown place. `quoting.py` splits the lines into cells.
"""

import csv
import json
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from peers.data.formats.cells import json_types, sanitize
from peers.data.formats.fields import FieldError, Row, format_names
from peers.data.formats.lines import MAX_CHARACTERS
from peers.data.formats.quoting import Splitter, TableLayout
from peers.data.formats.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import FileKind, format_of
from swarm.sovereignty.policy import Quoting

NO_HEADER = "no header row"
_DELIMITERS = ",;\t|"
_NOWHERE = "\x1f"
"""Separator for a table with one column, where commas are text."""
_MAX_ABOVE = 50
"""Lines that are searched for a header."""
_MAX_WANTED = 4
"""Columns that a message lists."""
_COLUMN = re.compile(r"(?:[^\W\d][\w:-]{0,30}(?:[ .][\w:-]{1,20})?)?")
"""A cell that looks like a column's name. Messages show no other cell."""
_AS_JSON = Remark("columns that are read as JSON, which `datasets` writes for mixed types")
_IN_QUOTES = Remark("columns whose texts keep their quotation marks", "if `datasets` added those, save as Parquet")


@dataclass(frozen=True)
class _Header:
    delimiter: str
    cells: Sequence[str]
    lines: int
    """The header's last line."""
    is_spaced: bool
    """Whether a space follows each delimiter."""


def csv_rows(
    lines: Iterator[str], name: str, wanted: Collection[str], quoting: Quoting, remarks: Remarks
) -> Iterator[tuple[str, Row]]:
    """The cells of each row by column, with the row's place. Empty rows are left out.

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
        if len(above) == _MAX_ABOVE or sum(map(len, above)) > MAX_CHARACTERS:
            break
    if not above:
        return
    if sum(map(len, above)) > MAX_CHARACTERS:  # the csv module fails on a longer cell
        lines = chain([above.pop()], lines)
    wanted = {*wanted, *(field.partition(".")[0] for field in wanted)}
    header = _header(above, f"{name}, line {empty + 1}", wanted)
    places = {column: header.cells.index(column) for column in wanted if column in header.cells}
    if quoting == "auto" and not _may_be_unquoted(header, above[header.lines - 1], name):
        quoting = "csv"
    layout = TableLayout(header.delimiter, len(header.cells), max(places.values()), header.is_spaced)
    splitter = Splitter(name, layout, quoting, remarks)
    columns: dict[str, None] = {}
    for place, cell in enumerate(header.cells):  # pandas gives its index, the first column, no name
        columns[f"column {place + 1}" if cell in columns or (place and not cell) else cell] = None
    first = list(csv.reader(above[header.lines :])) if header.delimiter == "," and quoting == "csv" else []
    types = {column: json_types([row[at] for row in first if at < len(row)]) for column, at in places.items()}
    quoted, note = [column for column in types if str in types[column]], remarks.counter(name)
    for number, cells in splitter.rows(chain(above[header.lines :], lines), empty + header.lines + 1):
        where = f"{name}, line {number}"
        if not any(map(str.strip, cells)):
            continue
        if any(cells[len(header.cells) :]):
            raise DataError(
                f"{where}: {len(cells)} cells under a header of {len(header.cells)}: "
                f"a text that holds the separator needs quotation marks around it{splitter.other_way}"
            )
        if len(cells) <= max(places.values()):
            raise DataError(
                f"{where}: the row ends before its column {header.cells[max(places.values())]!r}: "
                f"a text with a line end in it needs quotation marks around it{splitter.other_way}"
            )
        row = dict(zip(columns, cells, strict=False))
        for column in (each for each in quoted if json_types([row[each]])):
            if is_mixed := len(types[column]) > 1:  # else they may be quotations
                row[column] = sanitize(json.loads(row[column]), where, row[column])
            note([(_AS_JSON if is_mixed else _IN_QUOTES)._replace(field=column)])
        yield where, row


def _may_be_unquoted(header: _Header, line: str, name: str) -> bool:
    """Whether the table's writer may know no quoting. With commas or semicolons it cannot do without."""
    form = format_of(name)
    is_tsv = header.delimiter == _NOWHERE and form is not None and form.kind is FileKind.TSV
    return (is_tsv or header.delimiter in "\t|") and '"' not in line and not header.is_spaced


def _header(above: Sequence[str], where: str, wanted: Collection[str]) -> _Header:
    """The first row that names a wanted column. Only titles may stand above it."""
    first = above[0].strip().lower()
    is_told = first.startswith("sep=") and len(first) == 5  # Excel's own way to name the separator
    found = [_header_by(delimiter, above, is_told, wanted) for delimiter in (first[-1] if is_told else _DELIMITERS)]
    headers = [header for header in found if header is not None]
    if not headers:
        raise _no_header(above[is_told:], where, wanted)
    header = min(headers, key=lambda header: (header.lines, -len(header.cells)))
    if twice := next((cell for cell in wanted if header.cells.count(cell) > 1), ""):
        raise DataError(f"{where}: two columns are called {twice!r}")
    return header


def _header_by(delimiter: str, above: Sequence[str], skipped: int, wanted: Collection[str]) -> _Header | None:
    """The header, if this delimiter separates the cells."""
    spelt = {column.lower(): column for column in reversed([*wanted])}  # people write "Text" above a column
    rows = csv.reader(above[skipped:], delimiter=delimiter)
    for row in rows:
        cells = [spelt.get(cell.lower(), cell) for cell in map(str.strip, row)]
        if not set(cells).isdisjoint(wanted):
            is_spaced = len(row) > 1 and all(cell.startswith(" ") for cell in row[1:])
            return _Header(delimiter if len(cells) > 1 else _NOWHERE, cells, rows.line_num + skipped, is_spaced)
        if sum(map(bool, cells)) > 1:
            break
    return None


def _no_header(above: Sequence[str], where: str, wanted: Collection[str]) -> DataError:
    """The refusal with the table's columns. A first row that looks like data is not shown."""
    lack = f"{where}: {NO_HEADER} with a column {' or '.join(map(repr, sorted(wanted)))}"
    if len(wanted) > _MAX_WANTED:
        lack = f"{where}: {NO_HEADER} with a known column"
    tables = ([row for row in csv.reader(above, delimiter=each) if any(row)] for each in _DELIMITERS)
    first, *rows = max(tables, key=lambda table: len(table[0]) if table else 0) or [[]]
    names = [cell.strip() for cell in first]
    if not any(names) or not all(map(_COLUMN.fullmatch, names)):
        return DataError(f"{lack}: add a first row that names the columns, or name the column as `field` in the policy")
    sizes = {name: sum(len(row[at]) for row in rows if at < len(row)) for at, name in enumerate(names) if name}
    return FieldError(f"{lack}, but {format_names(sizes)}", max(sizes, key=sizes.__getitem__))
