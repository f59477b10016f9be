"""Gathers a peer's data files, of any format, into one long text.

Documents are copied as UTF-8 into one file in the trainer's own folder, each with a line end behind it. That file has
no name, so the node cannot open it, and it vanishes with the trainer. So thousands of files need one descriptor, and
later changes to them do not harm the trainer. Large files of plain UTF-8 text are not copied.
"""

import os
import re
import tempfile
from array import array
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

import blake3
import msgspec
import numpy as np

from peers.data.documents.embedded import cut_outside_base64, without_base64
from peers.data.documents.extract import extracted
from peers.data.formats.lines import text_parts
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import documents
from peers.data.text import OpenFile, Text, open_file, read_errors
from swarm.errors import DataError
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.policy import Dataset, Quoting
from swarm.text.decoding import detect_byte_order_mark
from swarm.version import RELEASE

IN_PLACE_BYTES = 2**26
"""The least size of a file that is read in place."""
_MAX_IN_PLACE = 256
"""Limit on files that are open at the same time; further files are copied."""
_MAX_SCORED = 256
"""Limit on held-out files used for scores; a larger number is thinned out evenly."""
_TEXT_COPY = re.compile(r"[0-9a-f]{64}\.(txt|part)")
T = TypeVar("T")
Parts = Iterator[tuple[bytes, bool]]


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    """A data file, as the trainer gets it."""

    path: bytes
    """Bytes, since names need not be text."""
    field: str = "text"
    encoding: str = ""
    dataset: str = ""
    quoting: Quoting = "auto"
    drop_duplicates: bool = False

    @classmethod
    def of(cls, file: LabelledFile) -> "DataFile":
        """A labelled file, with the settings of its data set."""
        return cls.at(file.path.absolute(), file.dataset)

    @classmethod
    def at(cls, path: Path | str, of: Dataset) -> "DataFile":
        settings = {key: getattr(of, key) for key in ("field", "encoding", "quoting", "drop_duplicates")}
        return cls(path=os.fsencode(path), dataset=of.name, **settings)

    @property
    def name(self) -> str:
        return os.fsdecode(self.path)


def gather(
    files: Sequence[DataFile],
    scratch: Path | None,
    progress: Callable[[int], None] = lambda _: None,
    read: Callable[[DataFile], Parts] = lambda file: parts_of(file),
) -> Text:
    """The text of all files: first those that are read in place, then the others in the given order.

    Args:
        scratch: the folder for the nameless copy; by default the system's folder for temporary files.
        progress: called repeatedly with the bytes of text so far.
        read: gives the parts of a file, or none if it is a duplicate to drop.

    Raises:
        DataError: a file or a row cannot be read (the message names it), or the copy cannot be written.
    """
    pieces: list[OpenFile] = []
    copied: list[DataFile] = []
    for file in files:
        with read_errors(file.name):
            is_large = Path(file.name).stat().st_size >= IN_PLACE_BYTES
        if not (is_large and len(pieces) < _MAX_IN_PLACE and _is_plain(file)):
            copied.append(file)
        elif sum(ends_document for _, ends_document in read(file)):
            pieces.append(open_file(Path(file.name), file.name))
    ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
    document_ends, file_ends = array("q", ends.tobytes()), array("q", ends.tobytes())
    end = file_ends[-1] if file_ends else 0
    with copy_errors(scratch):
        copy = tempfile.TemporaryFile(dir=scratch)  # noqa: SIM115
    with copy:
        for file in copied:
            for part, ends_document in read(file):
                with copy_errors(scratch):
                    copy.write(part)
                end += len(part)
                progress(end)
                if ends_document:
                    document_ends.append(end)
            file_ends.append(end)
        with copy_errors(scratch):
            copy.flush()
            pieces.append(OpenFile(os.dup(copy.fileno()), "the trainer's copy of its data"))
    return Text(pieces, np.frombuffer(document_ends, np.int64), np.frombuffer(file_ends, np.int64))


def parts_of(file: DataFile, progress: Callable[[int], None] | None = None, remarks: Remarks | None = None) -> Parts:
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
    # Parquet's reader starts with the last bytes, so its place in the file tells nothing.
    goes_forward, told = form is not None and form.kind is not FileKind.PARQUET, 0
    with read_errors(file.name):
        descriptor = os.open(file.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with open(descriptor, "rb", closefd=False) as source:  # closefd: a reader may close the file
                for part in read(source):
                    yield part
                    if progress is not None and goes_forward and (at := os.lseek(descriptor, 0, os.SEEK_CUR)) > told:
                        progress(at - told)
                        told = at
            if progress is not None:
                progress(max(0, os.fstat(descriptor).st_size - told))
        finally:
            os.close(descriptor)


def parts_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Parts:
    """`parts_of` for a file that is open already. Raises DataError."""
    form, read = format_of(file.name), documents_in(source, file, remarks)
    if form is not None and form.kind is FileKind.TEXT:
        return _one_document(read)
    return ((_encoded(row if row.endswith("\n") else row + "\n"), True) for row in read if row)


def documents_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Iterator[str]:
    """The documents in an open file of any format. Plain text is one, in several parts. Raises DataError."""
    name, form, remarks = file.name, format_of(file.name), remarks or Remarks()
    if form is not None and form.is_document:
        found = extracted(source, name, form, file.encoding, remarks)
    else:
        found = documents(source, name, field=file.field, encoding=file.encoding, quoting=file.quoting, remarks=remarks)
    return without_base64(cut_outside_base64(found) if form and form.kind is FileKind.TEXT else found, name, remarks)


def read_beginnings(files: Sequence[DataFile], limit_bytes: int, remarks: Remarks | None = None) -> bytes:
    """The beginnings of the files' texts, equally long, within the limit together. Raises DataError."""
    chosen, found = select_scored_files(files), list[bytes]()
    for file in chosen:
        text, size = b"", limit_bytes // len(chosen)
        for part, _ in parts_of(file, remarks=remarks):
            text += part
            if len(text) >= size:
                break
        found.append(text[:size])
    return b"\n".join(found)


def select_scored_files(files: Sequence[DataFile]) -> Sequence[DataFile]:
    """The held-out files that are scored."""
    return files[:: -(-len(files) // _MAX_SCORED) or 1]


def _one_document(parts: Iterator[str]) -> Parts:
    last = ""
    for part in parts:
        if part:
            yield _encoded(part), False
            last = part
    if last:
        yield b"" if last.endswith("\n") else b"\n", True


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "replace")  # JSON can hold half a character


@contextmanager
def copy_errors(scratch: Path | None) -> Generator[None]:
    """Words the errors of writing a copy of the data. Raises DataError."""
    try:
        yield
    except OSError as error:
        place = scratch or tempfile.gettempdir()
        raise DataError(f"no copy of the data can be kept in {place}: {error.strerror}") from None


def as_text_files(files: Sequence[DataFile], scratch: Path, remarks: Remarks | None = None) -> list[Path]:
    """Each file as plain text: the file itself, or a copy below `scratch`. Copies of files that are gone are removed.

    `remarks` gets the rows that are skipped in new copies. Raises DataError, which names the place.
    """
    folder = scratch / "texts"
    copies = {file: folder / _name_of_copy(file) for file in files if not _is_plain(file)}
    for old in set(folder.glob("*")) - set(copies.values()):
        if _TEXT_COPY.fullmatch(old.name):
            old.unlink()
    for file, copy in copies.items():
        if not copy.exists():
            _write_copy(file, copy, remarks)
    return [copies.get(file, Path(file.name)) for file in files]


def _is_plain(file: DataFile) -> bool:
    """Whether the file is UTF-8 text without a mark or base64, which is used in place. Raises DataError."""
    path = Path(file.name)
    if format_of(path.name) not in (Format(FileKind.TEXT), None) or file.encoding:
        return False
    with read_errors(path), path.open("rb") as source:
        if detect_byte_order_mark(source.read(4))[1]:
            return False
        source.seek(0)
        parts = cut_outside_base64(text_parts(source, file.name, "", ""))
        for _ in without_base64(parts, file.name, remarks := Remarks()):
            pass  # text that is not UTF-8 would be learnt as garbage
    return not remarks.counts


def _name_of_copy(file: DataFile) -> str:
    """It changes with the file, and with the way the file is read."""
    with read_errors(file.name):
        status = Path(file.name).stat()
    known_by = [RELEASE, file.name, status.st_size, status.st_mtime_ns, file.field, file.encoding, file.quoting]
    return blake3.blake3(msgspec.json.encode(known_by)).hexdigest() + ".txt"


def _write_copy(file: DataFile, copy: Path, remarks: Remarks | None) -> None:
    """Writes the file's text, with a line end behind each document."""
    form, part = format_of(file.name), copy.with_suffix(".part")
    separator = b"" if form is None or form.kind is FileKind.TEXT else b"\n"
    try:
        copy.parent.mkdir(exist_ok=True)
        with part.open("wb") as text:
            for document in read_from(file, lambda source: documents_in(source, file, remarks), None):
                text.write(_encoded(document) + separator)
            text.flush()
            os.fsync(text.fileno())  # a text with this name is trusted, also after a power cut
        part.replace(copy)
    except OSError as error:
        raise DataError(f"{copy} cannot be written: {error.strerror}") from None
