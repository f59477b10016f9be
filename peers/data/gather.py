"""Gathers a peer's data files, of any format, into one long text.

Documents are copied as UTF-8 into one file in the trainer's own folder, each with a line end behind it. That file has
no name, so the node cannot open it, and it vanishes with the trainer. So thousands of files need one descriptor, and
later changes to them do not harm the trainer. Large files of plain UTF-8 text are not copied.
"""

import codecs
import os
import tempfile
from array import array
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

import msgspec
import numpy as np

from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import as_text, documents
from peers.data.text import OpenFile, Text, open_piece, read_errors
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Format, Kind, format_of
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.policy import Quoting
from swarm.written import mark_of

IN_PLACE_BYTES = 2**26
"""The least size of a file that is read in place."""
_MOST_IN_PLACE = 256
"""Limit on files that are open at the same time; further files are copied."""
_CHUNK_BYTES = 2**20
_MOST_SCORED = 256
"""Limit on held-out files used for scores; a larger number is thinned out evenly."""
T = TypeVar("T")


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    """A data file, as the trainer gets it."""

    path: bytes
    """Bytes, since names need not be text."""
    field: str = "text"
    encoding: str = ""
    dataset: str = ""
    quoting: Quoting = "auto"

    @classmethod
    def of(cls, file: LabelledFile) -> "DataFile":
        """A labelled file, with the settings of its data set."""
        path, of = os.fsencode(file.path.absolute()), file.dataset
        return cls(path=path, field=of.field, encoding=of.encoding, dataset=of.name, quoting=of.quoting)

    @property
    def name(self) -> str:
        return os.fsdecode(self.path)


def gather(
    files: Sequence[DataFile],
    scratch: Path | None,
    progress: Callable[[int], None] = lambda _: None,
    remarks: Remarks | None = None,
) -> Text:
    """The text of all files: first those that are read in place, then the others in the given order.

    Args:
        scratch: the folder for the nameless copy; by default the system's folder for temporary files.
        progress: called repeatedly with the bytes of text so far.
        remarks: gets the rows that are skipped.

    Raises:
        DataError: a file or a row cannot be read (the message names it), or the copy cannot be written.
    """
    pieces: list[OpenFile] = []
    copied: list[DataFile] = []
    for file in files:
        piece = _in_place(file) if len(pieces) < _MOST_IN_PLACE else None
        if piece is None:
            copied.append(file)
        else:
            pieces.append(piece)
    ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
    document_ends, file_ends = array("q", ends.tobytes()), array("q", ends.tobytes())
    end = file_ends[-1] if file_ends else 0
    with keeping_copy(scratch):
        copy = tempfile.TemporaryFile(dir=scratch)  # noqa: SIM115
    with copy:
        for file in copied:
            for part, ends_document in parts_of(file, remarks=remarks):
                with keeping_copy(scratch):
                    copy.write(part)
                end += len(part)
                progress(end)
                if ends_document:
                    document_ends.append(end)
            file_ends.append(end)
        with keeping_copy(scratch):
            copy.flush()
            pieces.append(OpenFile(os.dup(copy.fileno()), "the trainer's copy of its data"))
    return Text(pieces, np.frombuffer(document_ends, np.int64), np.frombuffer(file_ends, np.int64))


def parts_of(
    file: DataFile, progress: Callable[[int], None] | None = None, remarks: Remarks | None = None
) -> Iterator[tuple[bytes, bool]]:
    """A file's text for training in parts, each with whether a document ends there.

    Args:
        progress: called with numbers of bytes read from the file, which add up to its size.
        remarks: gets the rows that are skipped.

    Raises:
        DataError: the file or a row of it cannot be read.
    """
    return read_from(file, lambda source: parts_in(source, file, remarks), progress)


def read_from(
    file: DataFile, read: Callable[[BinaryIO], Iterator[T]], progress: Callable[[int], None] | None
) -> Iterator[T]:
    """Opens a file, and yields what `read` finds in it. `progress` is as in `parts_of`. Raises DataError."""
    form = format_of(file.name)
    with read_errors(file.name):
        descriptor = os.open(file.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with open(descriptor, "rb", closefd=False) as source:  # closefd: a reader may close the file
                parts = read(source)
                if progress is None:
                    yield from parts
                else:
                    yield from _told_of(parts, descriptor, progress, goes_forward=_goes_forward(form))
        finally:
            os.close(descriptor)


def parts_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Iterator[tuple[bytes, bool]]:
    """`parts_of` for a file that is open already. Raises DataError."""
    form = format_of(file.name)
    read = documents(source, file.name, field=file.field, encoding=file.encoding, quoting=file.quoting, remarks=remarks)
    return _one_document(read) if form is not None and form.kind is Kind.TEXT else _rows(read)


def _goes_forward(form: Format | None) -> bool:
    """Whether a file is read from beginning to end. Parquet is not: its reader starts with the last bytes."""
    return form is not None and form.kind is not Kind.PARQUET


def _told_of(
    parts: Iterator[T], descriptor: int, progress: Callable[[int], None], *, goes_forward: bool
) -> Iterator[T]:
    """The same parts, with reports on how far the file was read."""
    told = 0
    for part in parts:
        yield part
        if goes_forward and (at := os.lseek(descriptor, 0, os.SEEK_CUR)) > told:
            progress(at - told)
            told = at
    progress(max(0, os.fstat(descriptor).st_size - told))


def beginnings(files: Sequence[DataFile], limit_bytes: int) -> bytes:
    """The beginnings of the files' texts, equally long, within the limit together. Raises DataError."""
    chosen = thinned(files)
    return b"\n".join(_beginning(file, limit_bytes // len(chosen)) for file in chosen)


def thinned(files: Sequence[DataFile]) -> Sequence[DataFile]:
    """The held-out files that are scored."""
    return files[:: -(-len(files) // _MOST_SCORED) or 1]


def _one_document(parts: Iterator[str]) -> Iterator[tuple[bytes, bool]]:
    last = ""
    for part in parts:
        if part:
            yield _encoded(part), False
            last = part
    if last:
        yield b"" if last.endswith("\n") else b"\n", True


def _rows(documents: Iterator[str]) -> Iterator[tuple[bytes, bool]]:
    for document in documents:
        if document:
            yield _encoded(document if document.endswith("\n") else document + "\n"), True


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "replace")  # JSON can hold half a character


def _beginning(file: DataFile, size: int) -> bytes:
    found = b""
    for part, _ in parts_of(file):
        found += part
        if len(found) >= size:
            break
    return found[:size]


def _in_place(file: DataFile) -> OpenFile | None:
    """A file that can be read in place, since it is large and all of it is plain UTF-8 text; None otherwise."""
    path = Path(file.name)
    with read_errors(path):
        is_large = path.stat().st_size >= IN_PLACE_BYTES
    if not is_large or format_of(file.name) != Format(Kind.TEXT) or file.encoding:
        return None
    piece = open_piece(path, file.name)
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for start in range(0, piece.size_bytes, _CHUNK_BYTES):
            chunk = piece.read(start, min(_CHUNK_BYTES, piece.size_bytes - start))
            if not start and mark_of(chunk)[1]:
                return None
            decoder.decode(chunk, final=start + len(chunk) == piece.size_bytes)
    except UnicodeDecodeError:
        return None  # reading it as a document reports the error
    return piece


@contextmanager
def keeping_copy(scratch: Path | None) -> Generator[None]:
    """Words the errors of writing a copy of the data. Raises DataError."""
    try:
        yield
    except OSError as error:
        place = scratch or tempfile.gettempdir()
        raise DataError(f"no copy of the data can be kept in {place}: {error.strerror}") from None


def as_text_files(files: Sequence[DataFile], scratch: Path, remarks: Remarks | None = None) -> list[Path]:
    """Each file as plain text: the file itself, or a copy below `scratch`. Raises DataError."""
    fields, encodings = {file.name: file.field for file in files}, {file.name: file.encoding for file in files}
    quotings: dict[str, Quoting] = {file.name: file.quoting for file in files}
    return as_text([Path(file.name) for file in files], fields, scratch, encodings, quotings, remarks)
