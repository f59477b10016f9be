"""Reads the rows of Parquet files, and of Arrow files such as those that `save_to_disk` writes.

Values are converted to the types of JSON, so that other code need not know which format a row came from. The files may
be damaged or hostile, so sizes are checked before anything large is decoded. pyarrow is an optional dependency.
"""

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any, BinaryIO

from peers.data.formats.cells import TOO_DEEP, sanitize
from peers.data.formats.fields import Row
from peers.data.formats.lines import MAX_CHARACTERS
from peers.documents.compressed import ALWAYS_ALLOWED_BYTES, MAX_RATIO, DecompressionError, chunks, open_decompressed
from swarm.errors import DataError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.files.formats import FileKind, Format, Packed
from swarm.text.decoding import describe_binary_file

_ROWS_AT_ONCE = 64
_ARROW_FILE_MAGIC = b"ARROW1"
_END_OF_STREAM = b"\0" * 4


def column_rows(file: BinaryIO, name: str, file_format: Format, wanted: Collection[str]) -> Iterator[tuple[str, Row]]:
    """Yield each row's location and fields. Raises DataError if the file is damaged or exceeds a limit."""
    kind = file_format.kind
    source = _open_source(file, name, file_format.packed, kind)
    try:
        import pyarrow
    except ImportError:
        raise DataError(f"{name}: {kind} needs pyarrow: {install_extra('build')}") from None

    rows_read = 0
    try:
        batches = _parquet_batches(source, name, wanted) if kind is FileKind.PARQUET else _arrow_batches(source)
        for batch in batches:
            batch.validate(full=True)  # Arrow has no checksums, and wrong offsets would crash the process
            names: list[str] = batch.schema.names
            needed = _needed_columns(names, wanted)
            repeated = [column for column in needed if names.count(column) > 1]
            if repeated and repeated[0]:
                raise DataError(f"{name}: two columns are called {repeated[0]!r}")

            # A huge batch is converted row by row, so that `_convert_column` can check the size of each cell.
            step = _ROWS_AT_ONCE if batch.get_total_buffer_size() <= MAX_CHARACTERS else 1
            for start in range(0, batch.num_rows, step):
                where = f"{name}, row {rows_read + 1}"
                columns = [
                    _convert_column(column, column_name in needed, where)
                    for column_name, column in zip(names, batch.slice(start, step).columns, strict=True)
                ]
                for cells in zip(*columns, strict=True):
                    rows_read += 1
                    where = f"{name}, row {rows_read}"
                    yield where, sanitize(dict(zip(names, cells, strict=True)), where)
    except RecursionError:
        raise DataError(f"{name}, row {rows_read + 1}: {TOO_DEEP}") from None
    except (OSError, ValueError, EOFError, OverflowError, MemoryError, pyarrow.ArrowException) as error:
        message_lines = str(error).splitlines() or [type(error).__name__]
        cause = message_lines[0].rstrip(".")
        if re.search("nest|depth|deep", cause):
            raise DataError(f"{name}: {TOO_DEEP}, and pyarrow's may be lower") from None
        remedy = "copy or download it again"
        raise DataError(f"{name}, after row {rows_read}: not a readable {kind} file: {cause}; {remedy}") from None


def _parquet_batches(source: Any, name: str, wanted: Collection[str]) -> Iterator[Any]:
    """Yield the record batches of a Parquet file. A column that is not read has True in every row."""
    import pyarrow.parquet

    is_remote = "://" in name
    # Without a buffer, a whole column of a row group would be read at once.
    with pyarrow.parquet.ParquetFile(source, buffer_size=2**20, pre_buffer=False) as table:
        names: list[str] = table.schema_arrow.names
        needed = _needed_columns(names, wanted) or names
        for group_index in range(table.num_row_groups):
            sizes = _check_column_sizes(table.metadata.row_group(group_index), names, needed, name)
            # Columns that are not needed are read only to report which rows have content in them. That is not worth
            # decoding images or embeddings, or downloading anything.
            skipped = [
                column for column in names if column not in needed and (is_remote or sizes[column] > MAX_CHARACTERS)
            ]
            to_read = [column for column in names if column not in skipped]
            for batch in table.iter_batches(_ROWS_AT_ONCE, [group_index], to_read, use_threads=False):
                placeholders = [pyarrow.repeat(True, batch.num_rows)] * len(skipped)
                yield pyarrow.record_batch([*batch.columns, *placeholders], names=[*batch.schema.names, *skipped])


def _check_column_sizes(group: Any, names: list[str], needed: list[str], name: str) -> Counter[str]:
    """Return each column's uncompressed bytes in a row group. Raises DataError if a needed one expands too much."""
    sizes = Counter[str]()
    for chunk in map(group.column, range(group.num_columns)):
        path = chunk.path_in_schema
        column = path if path in names else path.partition(".")[0]
        size = chunk.total_uncompressed_size
        sizes[column] += size
        if column in needed and size > max(ALWAYS_ALLOWED_BYTES, MAX_RATIO * chunk.total_compressed_size):
            raise DataError(
                f"{name}: a column unpacks to more than {ALWAYS_ALLOWED_BYTES:,} bytes and {MAX_RATIO} times its size"
            )
    return sizes


def _arrow_batches(source: Any) -> Iterator[Any]:
    """Yield the record batches of Arrow's file format, or of its stream format, which `datasets` writes."""
    import pyarrow.ipc

    is_file_format = source.read(len(_ARROW_FILE_MAGIC)) == _ARROW_FILE_MAGIC
    source.seek(0)
    if is_file_format:
        reader = pyarrow.ipc.open_file(source)
        yield from map(reader.get_batch, range(reader.num_record_batches))
        return

    stream = pyarrow.ipc.open_stream(source)
    last_batch_end = source.tell()
    for batch in stream:
        last_batch_end = source.tell()
        yield batch
    # pyarrow mistakes a cut between two batches for the end of the stream, so check that it has read an end marker.
    if source.tell() < last_batch_end + len(_END_OF_STREAM):
        raise ValueError("it is cut off")
    if source.read(1):
        raise ValueError("something stands behind its end")


def _convert_column(column: Any, is_needed: bool, where: str) -> Iterator[Any]:
    """Return a column's cells as Python values. A column that is not needed never causes an error."""
    if not is_needed:
        try:
            return iter(column.to_pylist())
        except ValueError, OverflowError:
            return iter([True] * len(column))

    if len(column) == 1 and not hasattr(column, "dictionary") and column.nbytes > MAX_CHARACTERS:
        raise DataError(f"{where}: a cell longer than {MAX_CHARACTERS:,} bytes")
    if str(column.type) in ("string", "large_string"):
        return iter(column.to_pylist())
    return (_to_json_types(cell, column.type, where) for cell in column.to_pylist())


def _to_json_types(value: Any, arrow_type: Any, where: str) -> Any:
    """Convert a value of an Arrow type to the types of JSON."""
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, str):  # `datasets` stores values of mixed types as JSON, such as turns whose keys differ
        is_json = getattr(arrow_type, "extension_name", "") == "arrow.json"
        return sanitize(json.loads(value), where, value) if is_json else value

    arrow_type = getattr(arrow_type, "storage_type", arrow_type)
    if hasattr(arrow_type, "type_codes") or hasattr(arrow_type, "index_type"):  # a union or a dictionary
        return json.loads(json.dumps(value, default=lambda item: _to_json_types(item, None, where)))
    if isinstance(value, dict):
        return {key: _to_json_types(item, arrow_type.field(key).type, where) for key, item in value.items()}
    if hasattr(arrow_type, "item_type"):  # a map
        return {str(key): _to_json_types(item, arrow_type.item_type, where) for key, item in value}
    if isinstance(value, list):
        return [_to_json_types(item, arrow_type.value_type, where) for item in value]
    if isinstance(value, bytes):  # some writers store text as bytes
        return value.decode()
    return str(value).removesuffix(" 00:00:00")  # Arrow turns the text "2020-01-31" into a timestamp


def _open_source(file: BinaryIO, name: str, packed: Packed, kind: FileKind) -> Any:
    """Return the decompressed file at its beginning. Raises DataError if it is evidently of another kind."""
    if packed:
        try:
            for _ in chunks(file, packed):
                pass  # this checks that the file can be decompressed, and is not endless
        except DecompressionError as error:
            raise DataError(f"{name}: {error}") from None
        file.seek(0)
        return open_decompressed(file, packed)

    actual_kind = describe_binary_file(file.read(64))
    if actual_kind and kind not in actual_kind:
        raise DataError(f"{name}: no {kind} file, but {actual_kind}")
    file.seek(0)
    return file


def _needed_columns(names: list[str], wanted: Collection[str]) -> list[str]:
    """Return the columns that are wanted, or that contain a wanted path such as "translation.de"."""
    lower_names: set[str] = set()
    for field in wanted:
        lower_names.add(field.lower())
        lower_names.add(field.partition(".")[0].lower())
    return [name for name in names if name.strip().lower() in lower_names]
