"""Reads a peer's data files, of any format, and gathers their documents into one long text.

`gather` copies the documents as UTF-8 into one file in the trainer's scratch folder, each followed by a line end. That
file has no name, so the node cannot open it, and it vanishes with the trainer. Thousands of files thus need only one
descriptor, and later changes to them do not affect the trainer. Large files of plain UTF-8 text are read in place.

Code that needs no random access streams a file's text with `parts_of`.
"""

import math
import os
import re
import tempfile
from array import array
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import blake3
import msgspec
import numpy as np

from peers.data.formats.lines import text_parts
from peers.data.formats.rows import documents
from peers.data.text import OpenFile, Text, open_file, read_errors
from peers.documents.embedded import cut_outside_base64, without_base64
from peers.documents.linked_sheets import sheets_digest
from peers.documents.reading import EXTRACTION_VERSION, extracted
from peers.documents.remarks import Remarks, UnreadableError
from swarm.errors import DataError
from swarm.platform.files import open_descriptor, remove_file, rename_path
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.policy import Dataset, Quoting
from swarm.text.decoding import detect_byte_order_mark
from swarm.version import RELEASE

IN_PLACE_BYTES = 2**26
"""The minimum size of a file that is read in place instead of being copied."""
_MAX_IN_PLACE = 256
"""The maximum number of files that are read in place, since each stays open. Further files are copied."""
_MAX_SCORED = 256
"""The maximum number of held-out files that are scored."""
_COPY_NAME = re.compile(r"[0-9a-f]{64}\.(txt|part)")
_SEE_ALL_UNREADABLE = "`tapestry data show` names all such documents, and says how to continue without them"
Parts = Iterator[tuple[bytes, bool]]
"""A file's text as successive pieces of UTF-8, each with whether it ends a document."""


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    """A data file, with those settings of its `Dataset` that say how to read it."""

    path: bytes
    """The path as bytes, because a file's name need not be valid text."""
    field: str = "text"
    encoding: str = ""
    dataset: str = ""
    quoting: Quoting = "auto"
    drop_duplicates: bool = False
    excluded_mails: tuple[int, ...] = ()
    """The numbers of the mails that the policy excludes, if the file is a mailbox."""
    depth: int = 0
    """How many parts of the path are within the data folder, or 0 if that is unknown."""

    @classmethod
    def of(cls, file: LabelledFile) -> DataFile:
        """Describe a labelled file."""
        whole_file = cls.at(file.path.absolute(), file.dataset)
        return msgspec.structs.replace(whole_file, excluded_mails=file.excluded_mails, depth=file.depth)

    @classmethod
    def at(cls, path: Path | str, dataset: Dataset) -> DataFile:
        """Describe the file at a path, which belongs to this data set."""
        return cls(
            path=os.fsencode(path),
            field=dataset.field,
            encoding=dataset.encoding,
            dataset=dataset.name,
            quoting=dataset.quoting,
            drop_duplicates=dataset.drop_duplicates,
        )

    @property
    def name(self) -> str:
        """The path as a string."""
        return os.fsdecode(self.path)

    @property
    def is_document(self) -> bool:
        """Whether the text has to be extracted, as from a PDF."""
        file_format = format_of(self.name)
        return file_format is not None and file_format.is_document


def extraction_version(files: Iterable[DataFile]) -> int:
    """Return the version of the extraction that the files' text depends on, or 0 if they are all read as they are."""
    return EXTRACTION_VERSION if any(file.is_document or file.encoding for file in files) else 0


def gather(
    files: Sequence[DataFile],
    scratch: Path | None,
    progress: Callable[[int], None] = lambda _: None,
    read: Callable[[DataFile], Parts] = lambda file: parts_of(file),
) -> Text:
    """Return the text of all files: first those that are read in place, then the others in the given order.

    Args:
        scratch: the folder for the nameless copy; by default the system's folder for temporary files.
        progress: called repeatedly with the total bytes of text so far.
        read: yields the parts of a file, or nothing if the file is a duplicate to drop.

    Raises:
        DataError: a file or a row cannot be read (the message names it), or the copy cannot be written.
    """
    pieces, files_to_copy = _open_large_files(files, read)
    in_place_ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
    document_ends = array("q", in_place_ends.tobytes())
    file_ends = array("q", in_place_ends.tobytes())
    end = file_ends[-1] if file_ends else 0

    with copy_errors(scratch):
        copy = tempfile.TemporaryFile(dir=scratch)  # noqa: SIM115
    with copy:
        for file in files_to_copy:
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


def _open_large_files(
    files: Sequence[DataFile], read: Callable[[DataFile], Parts]
) -> tuple[list[OpenFile], list[DataFile]]:
    """Open the files that can be read in place. Return those, and the files that have to be copied."""
    opened: list[OpenFile] = []
    files_to_copy: list[DataFile] = []
    for file in files:
        with read_errors(file.name):
            is_large = Path(file.name).stat().st_size >= IN_PLACE_BYTES
        if is_large and len(opened) < _MAX_IN_PLACE and _is_plain(file):
            documents = sum(1 for _, ends_document in read(file) if ends_document)
            if documents:  # a dropped duplicate has none
                opened.append(open_file(Path(file.name), file.name))
        else:
            files_to_copy.append(file)
    return opened, files_to_copy


def parts_of(file: DataFile, progress: Callable[[int], None] | None = None, remarks: Remarks | None = None) -> Parts:
    """Yield a file's training text in parts, each with whether it ends a document.

    Args:
        progress: called with numbers of bytes read from the file, which add up to its size.
        remarks: receives the rows that are skipped.

    Raises:
        DataError: the file or one of its rows cannot be read.
    """
    return read_from(file, lambda source: parts_in(source, file, remarks), progress)


def read_from[T](
    file: DataFile, read: Callable[[BinaryIO], Iterator[T]], progress: Callable[[int], None] | None
) -> Iterator[T]:
    """Open a file, and yield what `read` finds in it. `progress` is called as in `parts_of`. Raises DataError."""
    file_format = format_of(file.name)
    # The Parquet reader starts with the last bytes, so its offset says nothing about its progress.
    is_sequential = file_format is not None and file_format.kind is not FileKind.PARQUET
    reported_bytes = 0
    with read_errors(file.name), advising_on_unreadable():
        descriptor = open_descriptor(file.path, os.O_RDONLY)
        try:
            # A reader may close its file, but the descriptor is still needed for the progress.
            with open(descriptor, "rb", closefd=False) as source:
                for item in read(source):
                    yield item
                    if progress is None or not is_sequential:
                        continue
                    offset = os.lseek(descriptor, 0, os.SEEK_CUR)
                    if offset > reported_bytes:
                        progress(offset - reported_bytes)
                        reported_bytes = offset
            if progress is not None:
                progress(max(0, os.fstat(descriptor).st_size - reported_bytes))
        finally:
            os.close(descriptor)


@contextmanager
def advising_on_unreadable() -> Generator[None]:
    """Add to an UnreadableError how to continue without the document."""
    try:
        yield
    except UnreadableError as error:
        raise UnreadableError(error.document, _SEE_ALL_UNREADABLE) from None


def parts_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Parts:
    """Yield the parts of a file that is already open, as `parts_of` does. Raises DataError."""
    file_format = format_of(file.name)
    texts = documents_in(source, file, remarks)
    if file_format is not None and file_format.is_read_in_parts:
        return _as_one_document(texts)
    return _as_separate_documents(texts)


def documents_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Iterator[str]:
    """Yield the documents in an open file of any format, without embedded base64 data. Raises DataError.

    A plain text file or a PDF is a single document, which is yielded in several parts.
    """
    name = file.name
    file_format = format_of(name)
    if remarks is None:
        remarks = Remarks()

    if file_format is not None and file_format.is_document:
        texts = extracted(source, name, file_format, file.encoding, remarks, file.excluded_mails, file.depth)
    else:
        texts = documents(source, name, field=file.field, encoding=file.encoding, quoting=file.quoting, remarks=remarks)
    if file_format is not None and file_format.kind is FileKind.TEXT:
        texts = cut_outside_base64(texts)
    return without_base64(texts, name, remarks)


def read_beginnings(files: Sequence[DataFile], limit_bytes: int, remarks: Remarks | None = None) -> bytes:
    """Return the beginnings of the held-out files, with an equal share of `limit_bytes` each. Raises DataError."""
    scored_files = select_scored_files(files)
    beginnings: list[bytes] = []
    for file in scored_files:
        share_bytes = limit_bytes // len(scored_files)
        text = b""
        for part, _ in parts_of(file, remarks=remarks):
            text += part
            if len(text) >= share_bytes:
                break
        beginnings.append(text[:share_bytes])
    return b"\n".join(beginnings)


def select_scored_files(files: Sequence[DataFile]) -> Sequence[DataFile]:
    """Return the held-out files that are scored: all of them, or an evenly spaced sample if there are too many."""
    stride = max(1, math.ceil(len(files) / _MAX_SCORED))
    return files[::stride]


def _as_one_document(parts: Iterator[str]) -> Parts:
    """Encode the parts of a single document, and end it with a line end."""
    last = ""
    for part in parts:
        if part:
            yield _to_utf8(part), False
            last = part
    if last:
        line_end = b"" if last.endswith("\n") else b"\n"
        yield line_end, True


def _as_separate_documents(texts: Iterator[str]) -> Parts:
    """Encode each text that is not empty as a document with a line end."""
    for text in texts:
        if text:
            yield _to_utf8(text if text.endswith("\n") else text + "\n"), True


def _to_utf8(text: str) -> bytes:
    return text.encode("utf-8", "replace")  # JSON can hold half of a surrogate pair


@contextmanager
def copy_errors(scratch: Path | None) -> Generator[None]:
    """Turn an OSError from writing a copy of the data into a DataError that names the folder."""
    try:
        yield
    except OSError as error:
        folder = scratch or tempfile.gettempdir()
        raise DataError(f"no copy of the data can be kept in {folder}: {error.strerror}") from None


def style_sheets_digest(files: Iterable[DataFile]) -> str:
    """Return a digest of the style sheets on which web pages may depend, or an empty string if there is none."""
    data_folders: set[Path] = set()
    for file in files:
        file_format = format_of(file.name)
        if file.depth and file_format is not None and file_format.kind is FileKind.HTML:
            data_folders.add(Path(file.name).parents[file.depth - 1])
    return sheets_digest(data_folders)


def as_text_files(files: Sequence[DataFile], scratch: Path, remarks: Remarks | None = None) -> list[Path]:
    """Return a plain text file for each data file: the file itself, or a converted copy within `scratch`.

    Copies are reused by later calls, and those that are no longer needed are deleted.

    Args:
        remarks: receives the rows that are skipped while new copies are written.

    Raises:
        DataError: a file cannot be read, or a copy cannot be written.
    """
    folder = scratch / "texts"
    sheets = style_sheets_digest(files)
    copies = {file: folder / _copy_name(file, sheets) for file in files if not _is_plain(file)}
    for stale in set(folder.glob("*")) - set(copies.values()):
        if _COPY_NAME.fullmatch(stale.name):
            remove_file(stale)
    for file, copy in copies.items():
        if not copy.exists():
            _write_copy(file, copy, remarks)
    return [copies.get(file, Path(file.name)) for file in files]


def _is_plain(file: DataFile) -> bool:
    """Return whether a file can be used as it is: UTF-8 text without a byte-order mark or base64. Raises DataError."""
    path = Path(file.name)
    if format_of(path.name) not in (Format(FileKind.TEXT), None) or file.encoding:
        return False

    remarks = Remarks()
    with read_errors(path), path.open("rb") as source:
        has_byte_order_mark = detect_byte_order_mark(source.read(4))[1]
        if has_byte_order_mark:
            return False
        source.seek(0)
        # Decoding the whole file raises an error for text that is not UTF-8, which would be learnt as garbage.
        parts = cut_outside_base64(text_parts(source, file.name, "", ""))
        for _ in without_base64(parts, file.name, remarks):
            pass
    return not remarks.counts


def _copy_name(file: DataFile, sheets: str) -> str:
    """Return a name for a file's copy that changes with the file, and with the way in which it is read."""
    with read_errors(file.name):
        status = Path(file.name).stat()
    identity = [RELEASE, file.name, status.st_size, status.st_mtime_ns, file.field, file.encoding, file.quoting]
    if file.is_document:
        identity += [EXTRACTION_VERSION, sheets, file.depth, *file.excluded_mails]
    return blake3.blake3(msgspec.json.encode(identity)).hexdigest() + ".txt"


def _write_copy(file: DataFile, copy: Path, remarks: Remarks | None) -> None:
    """Write a file's text to `copy`, with a line end after each row or extracted document."""
    file_format = format_of(file.name)
    is_plain_text = file_format is None or file_format.kind is FileKind.TEXT
    separator = b"" if file_format is None or file_format.is_read_in_parts else b"\n"
    draft = copy.with_suffix(".part")
    try:
        copy.parent.mkdir(exist_ok=True)
        with draft.open("wb") as output:
            for document in read_from(file, lambda source: documents_in(source, file, remarks), None):
                output.write(_to_utf8(document) + separator)
            if output.tell() and not (is_plain_text or separator):
                output.write(b"\n")
            output.flush()
            os.fsync(output.fileno())  # a copy with its final name is trusted, even after a power cut
        rename_path(draft, copy)
    except OSError as error:
        raise DataError(f"{copy} cannot be written: {error.strerror}") from None
