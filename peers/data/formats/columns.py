"""Reads rows of Parquet files, and of Arrow files such as those of `save_to_disk`, with pyarrow."""

from collections.abc import Collection, Iterator
from typing import Any, BinaryIO

from peers.data.formats.compressed import PackedError, chunks, unpacked
from peers.data.formats.fields import Row
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Format, Kind, Packed
from swarm.written import other_than_text

_ROWS_AT_ONCE = 64
_ARROW_FILE = b"ARROW1"
_END_OF_STREAM = b"\0" * 4


def _parquet_batches(source: Any, wanted: Collection[str]) -> Iterator[Any]:
    import pyarrow.parquet

    # Buffered, since otherwise a whole column of a row group is read at once.
    with pyarrow.parquet.ParquetFile(source, buffer_size=2**20, pre_buffer=False) as table:
        columns = _columns(table.schema_arrow.names, wanted)
        yield from table.iter_batches(_ROWS_AT_ONCE if columns else 1, columns=columns or None, use_threads=False)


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
    """The wanted columns of each row, with the row's number. Raises DataError for a damaged file.

    A file without any of these columns gives only its first row, but whole: the caller can then say what is there.
    """
    kind, source = form.kind, _opened(file, name, form.packed, form.kind)
    try:
        import pyarrow
    except ImportError:
        raise DataError(f"{name}: {kind} needs pip install 'tapestry-swarm[build]' (pyarrow)") from None
    number = 0
    try:
        for batch in _parquet_batches(source, wanted) if kind is Kind.PARQUET else _arrow_batches(source):
            columns = _columns(batch.schema.names, wanted)
            batch = batch.select(columns) if columns else batch
            batch.validate(full=True)  # Arrow has no checksums, and wrong offsets would crash the process
            if not columns and batch.num_rows:
                yield f"{name}, row 1", batch.slice(0, 1).to_pylist()[0]
                return
            for start in range(0, batch.num_rows, _ROWS_AT_ONCE):
                for cells in batch.slice(start, _ROWS_AT_ONCE).to_pylist():
                    # Some writers store text as bytes.
                    row = {column: cell.decode() if isinstance(cell, bytes) else cell for column, cell in cells.items()}
                    number += 1
                    yield f"{name}, row {number}", row
    except (OSError, ValueError, EOFError, OverflowError, MemoryError, pyarrow.ArrowException) as error:
        cause = next(iter(str(error).splitlines()), type(error).__name__).rstrip(".")
        remedy = "copy or download it again"
        raise DataError(f"{name}, after row {number}: not a readable {kind} file: {cause}; {remedy}") from None


def _opened(file: BinaryIO, name: str, packed: Packed, kind: Kind) -> Any:
    """The unpacked file at its beginning. Raises DataError for a file that is something else."""
    if packed:
        try:
            for _ in chunks(file, packed):
                pass  # checks that the file can be unpacked, and is not endless
        except PackedError as error:
            raise DataError(f"{name}: {error}") from None
        file.seek(0)
        return unpacked(file, packed)
    what = other_than_text(file.read(64))
    if what and kind not in what:
        raise DataError(f"{name}: no {kind} file, but {what}")
    file.seek(0)
    return file


def _columns(names: list[str], wanted: Collection[str]) -> list[str]:
    """The wanted columns, and those that hold a wanted path such as "translation.de"."""
    return [name for name in names if any(field == name or field.startswith(f"{name}.") for field in wanted)]
