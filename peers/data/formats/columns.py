"""Reads rows of Parquet files, and of Arrow files such as those of `save_to_disk`, with pyarrow."""

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any, BinaryIO

from peers.data.formats.cells import TOO_DEEP, sanitize
from peers.data.formats.compressed import ALWAYS_ALLOWED_BYTES, MAX_RATIO, DecompressionError, chunks, open_decompressed
from peers.data.formats.fields import Row
from peers.data.formats.lines import MAX_CHARACTERS
from swarm.errors import DataError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.files.formats import FileKind, Format, Packed
from swarm.text.decoding import describe_binary_file

_ROWS_AT_ONCE = 64
_ARROW_FILE = b"ARROW1"
_END_OF_STREAM = b"\0" * 4


def _parquet_batches(source: Any, name: str, wanted: Collection[str]) -> Iterator[Any]:
    import pyarrow.parquet

    # Buffered, since otherwise a whole column of a row group is read at once.
    with pyarrow.parquet.ParquetFile(source, buffer_size=2**20, pre_buffer=False) as table:
        names: list[str] = table.schema_arrow.names
        needed = _columns(names, wanted) or names
        for number in range(table.num_row_groups):
            group, sizes = table.metadata.row_group(number), Counter[str]()
            for chunk in map(group.column, range(group.num_columns)):
                path, size = chunk.path_in_schema, chunk.total_uncompressed_size
                sizes[column := path if path in names else path.partition(".")[0]] += size
                if column in needed and size > max(ALWAYS_ALLOWED_BYTES, MAX_RATIO * chunk.total_compressed_size):
                    raise DataError(
                        f"{name}: a column unpacks to more than {ALWAYS_ALLOWED_BYTES:,} bytes and {MAX_RATIO} times its size"
                    )
            # Images and embeddings are not read only to be counted, and from the hub no other column is.
            others = [each for each in names if each not in needed and ("://" in name or sizes[each] > MAX_CHARACTERS)]
            read = [each for each in names if each not in others]
            for batch in table.iter_batches(_ROWS_AT_ONCE, [number], read, use_threads=False):
                filled = [pyarrow.repeat(True, batch.num_rows)] * len(others)
                yield pyarrow.record_batch([*batch.columns, *filled], names=[*batch.schema.names, *others])


def _arrow_batches(source: Any) -> Iterator[Any]:
    """Reads both forms of Arrow: the stream, which `datasets` writes, and the file."""
    import pyarrow.ipc

    is_file = source.read(len(_ARROW_FILE)) == _ARROW_FILE
    source.seek(0)
    if is_file:
        reader = pyarrow.ipc.open_file(source)
        yield from map(reader.get_batch, range(reader.num_record_batches))
        return
    stream = pyarrow.ipc.open_stream(source)
    end = source.tell()
    for batch in stream:
        end = source.tell()
        yield batch
    if source.tell() < end + len(_END_OF_STREAM):  # pyarrow takes a cut between two batches for the end
        raise ValueError("it is cut off")
    if source.read(1):
        raise ValueError("something stands behind its end")


def column_rows(file: BinaryIO, name: str, form: Format, wanted: Collection[str]) -> Iterator[tuple[str, Row]]:
    """Each row as JSON would have it, with its number. Raises DataError for a damaged file, or beyond a limit."""
    kind, source = form.kind, _opened(file, name, form.packed, form.kind)
    try:
        import pyarrow
    except ImportError:
        raise DataError(f"{name}: {kind} needs pyarrow: {install_extra('build')}") from None
    number = 0
    try:
        for batch in _parquet_batches(source, name, wanted) if kind is FileKind.PARQUET else _arrow_batches(source):
            batch.validate(full=True)  # Arrow has no checksums, and wrong offsets would crash the process
            names: list[str] = batch.schema.names
            needed = _columns(names, wanted)
            if twice := next((each for each in needed if names.count(each) > 1), ""):
                raise DataError(f"{name}: two columns are called {twice!r}")
            step = _ROWS_AT_ONCE if batch.get_total_buffer_size() <= MAX_CHARACTERS else 1
            for start in range(0, batch.num_rows, step):
                columns = zip(names, batch.slice(start, step).columns, strict=True)
                where = f"{name}, row {number + 1}"
                for cells in zip(*(_cells(each, column in needed, where) for column, each in columns), strict=True):
                    number += 1
                    where = f"{name}, row {number}"
                    yield where, sanitize(dict(zip(names, cells, strict=True)), where)
    except RecursionError:
        raise DataError(f"{name}, row {number + 1}: {TOO_DEEP}") from None
    except (OSError, ValueError, EOFError, OverflowError, MemoryError, pyarrow.ArrowException) as error:
        cause = next(iter(str(error).splitlines()), type(error).__name__).rstrip(".")
        if re.search("nest|depth|deep", cause):
            raise DataError(f"{name}: {TOO_DEEP}, and pyarrow's may be lower") from None
        remedy = "copy or download it again"
        raise DataError(f"{name}, after row {number}: not a readable {kind} file: {cause}; {remedy}") from None


def _cells(column: Any, is_needed: bool, where: str) -> Iterator[Any]:
    """A column that is not needed is only counted, so nothing in it is a fault."""
    if is_needed:
        if len(column) == 1 and not hasattr(column, "dictionary") and column.nbytes > MAX_CHARACTERS:
            raise DataError(f"{where}: a cell longer than {MAX_CHARACTERS:,} bytes")
        if str(column.type) in ("string", "large_string"):
            return iter(column.to_pylist())
        return (_as_json(cell, column.type, where) for cell in column.to_pylist())
    try:
        return iter(column.to_pylist())
    except (ValueError, OverflowError):
        return iter([True] * len(column))


def _as_json(value: Any, kind: Any, where: str) -> Any:
    """A value of an Arrow type, in the types of JSON."""
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, str):  # `datasets` stores values of mixed types as JSON, such as turns whose keys differ
        is_json = getattr(kind, "extension_name", "") == "arrow.json"
        return sanitize(json.loads(value), where, value) if is_json else value
    kind = getattr(kind, "storage_type", kind)
    if hasattr(kind, "type_codes") or hasattr(kind, "index_type"):  # a union or a dictionary
        return json.loads(json.dumps(value, default=lambda each: _as_json(each, None, where)))
    if isinstance(value, dict):
        return {key: _as_json(each, kind.field(key).type, where) for key, each in value.items()}
    if hasattr(kind, "item_type"):  # a map
        return {str(key): _as_json(each, kind.item_type, where) for key, each in value}
    if isinstance(value, list):
        return [_as_json(each, kind.value_type, where) for each in value]
    # Some writers store text as bytes, and Arrow makes a time of the text "2020-01-31".
    return value.decode() if isinstance(value, bytes) else str(value).removesuffix(" 00:00:00")


def _opened(file: BinaryIO, name: str, packed: Packed, kind: FileKind) -> Any:
    """The unpacked file at its beginning. Raises DataError for a file that is something else."""
    if packed:
        try:
            for _ in chunks(file, packed):
                pass  # checks that the file can be unpacked, and is not endless
        except DecompressionError as error:
            raise DataError(f"{name}: {error}") from None
        file.seek(0)
        return open_decompressed(file, packed)
    what = describe_binary_file(file.read(64))
    if what and kind not in what:
        raise DataError(f"{name}: no {kind} file, but {what}")
    file.seek(0)
    return file


def _columns(names: list[str], wanted: Collection[str]) -> list[str]:
    """The wanted columns, and those that hold a wanted path such as "translation.de"."""
    lower = {each.lower() for field in wanted for each in (field, field.partition(".")[0])}
    return [name for name in names if name.strip().lower() in lower]
