"""Reads the rows of CSV and TSV files, as spreadsheets and scripts write them.

A table needs a header row that names its columns. Titles and empty rows above it are skipped. Cells are separated by
commas, semicolons, tabs or bars, whichever gives a valid header. A row that does not fit the header is refused, because
one of its texts must have been cut at an unknown place. `quoting.py` splits the lines into cells.
"""

import csv
import json
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from peers.data.formats.cells import json_types, sanitize
from peers.data.formats.fields import Row, format_names
from peers.data.formats.lines import MAX_CHARACTERS
from peers.data.formats.missing_text import FieldError
from peers.data.formats.quoting import Splitter, TableLayout
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import FileKind, format_of
from swarm.sovereignty.policy import Quoting

NO_HEADER = "no header row"
_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"
"""A control character that serves as the delimiter of a table with one column, so that commas are text."""
_MAX_HEAD_LINES = 50
"""The number of lines that are searched for a header."""
_MAX_LISTED_COLUMNS = 4
_COLUMN_NAME = re.compile(r"(?:[^\W\d][\w:-]{0,30}(?:[ .][\w:-]{1,20})?)?")
"""Matches a cell that looks like a column's name. Messages show no other cell, because it may be private."""
_AS_JSON = Remark("columns that are read as JSON, which `datasets` writes for mixed types")
_IN_QUOTES = Remark("columns whose texts keep their quotation marks", "if `datasets` added those, save as Parquet")


@dataclass(frozen=True)
class _Header:
    delimiter: str
    cells: Sequence[str]
    lines: int
    """The number of lines up to the header's end, from the first line that is not blank."""
    is_spaced: bool
    """Whether a space follows each delimiter."""


def csv_rows(
    lines: Iterator[str], name: str, wanted: Collection[str], quoting: Quoting, remarks: Remarks
) -> Iterator[tuple[str, Row]]:
    """Yield each row's location, and its cells by column. Empty rows are left out.

    Args:
        lines: the file's lines, with their ends.
        wanted: column names, of which the table must have at least one.

    Raises:
        DataError: the table has none of the columns, or a row does not fit the header.
    """
    csv.field_size_limit(MAX_CHARACTERS)  # for the whole process; Python's own limit is 131,072
    blank_lines, head = _read_head(lines)
    if not head:
        return
    if sum(map(len, head)) > MAX_CHARACTERS:  # the csv module fails on a longer cell
        lines = chain([head.pop()], lines)

    wanted = {*wanted, *(field.partition(".")[0] for field in wanted)}
    header = _find_header(head, f"{name}, line {blank_lines + 1}", wanted)
    columns = _unique_column_names(header)
    wanted_indices = {column: header.cells.index(column) for column in wanted if column in header.cells}
    last_wanted = max(wanted_indices.values())
    first_lines = head[header.lines :]

    if quoting == "auto" and not _may_be_unquoted(header, head[header.lines - 1], name):
        quoting = "csv"
    layout = TableLayout(header.delimiter, len(header.cells), last_wanted, header.is_spaced)
    splitter = Splitter(name, layout, quoting, remarks)
    json_columns: dict[str, bool] = {}
    if header.delimiter == "," and quoting == "csv":
        json_columns = _find_json_columns(first_lines, wanted_indices)

    count_remarks = remarks.counter(name)
    for number, cells in splitter.rows(chain(first_lines, lines), blank_lines + header.lines + 1):
        where = f"{name}, line {number}"
        if not any(map(str.strip, cells)):
            continue
        if any(cells[len(header.cells) :]):
            raise DataError(
                f"{where}: {len(cells)} cells under a header of {len(header.cells)}: "
                f"a text that holds the separator needs quotation marks around it{splitter.quoting_hint}"
            )
        if len(cells) <= last_wanted:
            raise DataError(
                f"{where}: the row ends before its column {header.cells[last_wanted]!r}: "
                f"a text with a line end in it needs quotation marks around it{splitter.quoting_hint}"
            )

        row = dict(zip(columns, cells, strict=False))
        # The `datasets` library writes all cells of a column with mixed types as JSON, so decode those.
        for column, has_mixed_types in json_columns.items():
            if not json_types([row[column]]):
                continue
            if has_mixed_types:
                row[column] = sanitize(json.loads(row[column]), where, row[column])
                count_remarks([_AS_JSON._replace(field=column)])
            else:  # a column of nothing but strings may really hold quotations
                count_remarks([_IN_QUOTES._replace(field=column)])
        yield where, row


def _read_head(lines: Iterator[str]) -> tuple[int, list[str]]:
    """Return the number of blank lines at the beginning, and the lines after them that are searched for a header."""
    blank_lines = 0
    head: list[str] = []
    for line in lines:
        if not head and not line.strip():
            blank_lines += 1
            continue
        head.append(line)
        if len(head) == _MAX_HEAD_LINES or sum(map(len, head)) > MAX_CHARACTERS:
            break
    return blank_lines, head


def _unique_column_names(header: _Header) -> Collection[str]:
    """Return the header's names, with a name such as "column 3" in place of each repeated or missing one."""
    names: dict[str, None] = {}
    for index, cell in enumerate(header.cells):
        is_missing = not cell and index > 0  # pandas gives its index, the first column, no name
        name = f"column {index + 1}" if cell in names or is_missing else cell
        names[name] = None
    return names


def _find_json_columns(lines: Sequence[str], indices: dict[str, int]) -> dict[str, bool]:
    """Return the columns that hold strings in JSON in these lines, each with whether it also has other types."""
    rows = list(csv.reader(lines))
    json_columns: dict[str, bool] = {}
    for column, index in indices.items():
        types = json_types([row[index] for row in rows if index < len(row)])
        if str in types:
            json_columns[column] = len(types) > 1
    return json_columns


def _may_be_unquoted(header: _Header, header_line: str, name: str) -> bool:
    """Return whether the table may have been written without quoting, which is assumed only with tabs or bars."""
    file_format = format_of(name)
    is_single_column_tsv = (
        header.delimiter == _NO_DELIMITER and file_format is not None and file_format.kind is FileKind.TSV
    )
    has_rare_delimiter = is_single_column_tsv or header.delimiter in "\t|"
    return has_rare_delimiter and '"' not in header_line and not header.is_spaced


def _find_header(head: Sequence[str], where: str, wanted: Collection[str]) -> _Header:
    """Return the first row that names a wanted column. Only titles may precede it. Raises DataError."""
    delimiters = _DELIMITERS
    skipped_lines = 0
    first_line = head[0].strip().lower()
    if first_line.startswith("sep=") and len(first_line) == len("sep=,"):  # Excel's way to name the delimiter
        delimiters = first_line[-1]
        skipped_lines = 1

    candidates = [_header_with(delimiter, head, skipped_lines, wanted) for delimiter in delimiters]
    headers = [header for header in candidates if header is not None]
    if not headers:
        raise _no_header_error(head[skipped_lines:], where, wanted)

    header = min(headers, key=lambda header: (header.lines, -len(header.cells)))  # the earliest, then the widest
    repeated = [column for column in wanted if header.cells.count(column) > 1]
    if repeated and repeated[0]:
        raise DataError(f"{where}: two columns are called {repeated[0]!r}")
    return header


def _header_with(delimiter: str, head: Sequence[str], skipped_lines: int, wanted: Collection[str]) -> _Header | None:
    """Return the header that the table has with this delimiter, if any."""
    wanted_spellings = {column.lower(): column for column in reversed([*wanted])}  # people write "Text" for "text"
    reader = csv.reader(head[skipped_lines:], delimiter=delimiter)
    for row in reader:
        cells = [wanted_spellings.get(cell.lower(), cell) for cell in map(str.strip, row)]
        if not set(cells).isdisjoint(wanted):
            return _Header(
                delimiter=delimiter if len(cells) > 1 else _NO_DELIMITER,
                cells=cells,
                lines=reader.line_num + skipped_lines,
                is_spaced=len(row) > 1 and all(cell.startswith(" ") for cell in row[1:]),
            )
        filled_cells = [cell for cell in cells if cell]
        if len(filled_cells) > 1:
            break  # this is no title, so the table has begun
    return None


def _no_header_error(head: Sequence[str], where: str, wanted: Collection[str]) -> DataError:
    """Return the error for a table without a wanted column. It lists the first row, unless that looks like data."""
    if len(wanted) > _MAX_LISTED_COLUMNS:
        problem = f"{where}: {NO_HEADER} with a known column"
    else:
        problem = f"{where}: {NO_HEADER} with a column {' or '.join(map(repr, sorted(wanted)))}"

    # Assume the delimiter that gives the first row the most cells.
    first_row: list[str] = []
    data_rows: list[list[str]] = []
    for delimiter in _DELIMITERS:
        table = [row for row in csv.reader(head, delimiter=delimiter) if any(row)]
        if table and len(table[0]) > len(first_row):
            first_row, *data_rows = table

    names = [cell.strip() for cell in first_row]
    if not any(names) or not all(map(_COLUMN_NAME.fullmatch, names)):
        remedy = "add a first row that names the columns, or name the column as `field` in the policy"
        return DataError(f"{problem}: {remedy}")

    text_sizes: dict[str, int] = {}
    for index, name in enumerate(names):
        if name:
            text_sizes[name] = sum(len(row[index]) for row in data_rows if index < len(row))
    return FieldError(f"{problem}, but {format_names(text_sizes)}", max(text_sizes, key=text_sizes.__getitem__))
