"""Finds documents and conversations that equal an earlier one, and drops them if their data set asks for that.

A copy of a document that the policy holds out for evaluation is always dropped. (The held-out part of the training
text itself is the job of `shards/held_out.py`.) The digests of the documents seen so far are stored in an SQLite file,
so memory does not grow with the data.
"""

import json
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from blake3 import blake3

from peers.data.chat import Conversation
from peers.data.gather import DataFile, Parts, gather, parts_of
from peers.data.read_ahead import ReadAhead
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.text import Text
from peers.documents.remarks import Remark, Remarks, UnreadableError
from swarm.errors import DataError
from swarm.sovereignty.files.formats import format_of

_KEPT = Remark("duplicates of earlier documents are kept", "`drop_duplicates = true` in the policy drops them")
_DROPPED = Remark("duplicates of earlier documents are dropped")
_EVALUATED = Remark("duplicates of documents for evaluation are not trained on")
DUPLICATE_REMARKS = (_KEPT, _DROPPED, _EVALUATED)
_HELD_OUT = -1
"""The file number under which the digests of all evaluation files are stored."""
_DIGEST_BYTES = 16


class Duplicates:
    """A filter that remembers every document that passes through it.

    Pass each training file through `parts` or `rows` exactly once. All methods may raise DataError.
    """

    def __init__(self, remarks: Remarks, held_out: Sequence[DataFile] = (), path: Path | str = "", first_file: int = 0):
        """Open the database of digests, and enter those of the evaluation files.

        Args:
            remarks: receives the number of duplicates in each file.
            held_out: the files for evaluation.
            path: a file that keeps the digests for a later command. By default they are temporary.
            first_file: the number of the file at which packing resumes. Digests from that file on are forgotten.
        """
        self._remarks = Remarks()  # remarks on the evaluation files are discarded
        self._remarks.on_unreadable = remarks.on_unreadable
        self._counts = Counter[tuple[str, Remark]]()
        self._database = sqlite3.connect("", check_same_thread=False)
        self._execute("ATTACH ? AS kept", bytes(path) if isinstance(path, Path) else path)
        self._execute("CREATE TABLE IF NOT EXISTS kept.seen (digest BLOB PRIMARY KEY, file INTEGER) WITHOUT ROWID")
        self._execute("DELETE FROM seen WHERE file >= ?", first_file)

        self.file_number = _HELD_OUT
        """The number of the file that is being read. A caller that wants to resume later must keep it current."""
        self._has_held_out = False
        for file in held_out:
            try:
                self._remember_file(file)
            except DataError as error:
                # The file may hold a task's questions instead of text. A command that scores on it reports any fault.
                # But which copies are dropped from training must not depend on the machine's speed or memory.
                if isinstance(error, UnreadableError) and error.document.may_differ:
                    raise

        self._remarks = remarks
        self.file_number = first_file
        self._has_held_out = bool(held_out)

    def close(self) -> None:
        """Close the database. Digests that were added since the last `save` are lost."""
        self._database.close()

    __del__ = close

    def parts(self, file: DataFile, read: Callable[[], Parts] | None = None) -> Parts:
        """Yield the parts of a file's text, as `parts_of` does, but without the duplicates that must be dropped.

        Args:
            read: reads the file from its beginning, in place of `parts_of`. It may be called twice.
        """
        file_format = format_of(file.name)
        if read is None:
            read = partial(parts_of, file, remarks=self._remarks)

        if file_format is not None and file_format.is_read_in_parts:
            yield from self._parts_of_one_document(file, read)
            return
        for document, ends_document in read():
            if self.should_keep(file, blake3(document)):
                yield document, ends_document

    def gather(self, files: Sequence[DataFile], scratch: Path | None, progress: Callable[[int], None]) -> Text:
        """Return the text of the files, as `gather` does, but without the duplicates that must be dropped."""
        with ReadAhead(files) as ahead:

            def read(file: DataFile) -> Parts:
                return self.parts(file, partial(ahead.parts_of, file, remarks=self._remarks))

            return gather(files, scratch, progress, read)

    def _parts_of_one_document(self, file: DataFile, read: Callable[[], Parts]) -> Parts:
        """Filter a file that is a single document, and may not fit into memory.

        If it may have to be dropped, it is read twice: first for its digest, and then for its content.
        """
        hasher = blake3()
        may_drop = self.may_drop(file)
        for part, ends_document in read():
            hasher.update(part)
            if not may_drop:
                yield part, ends_document
            if ends_document:
                should_keep = self.should_keep(file, hasher)  # this also counts a duplicate that is kept
                if may_drop and should_keep:
                    yield from read()

    def rows[T](self, file: DataFile, rows: Iterable[T]) -> Iterator[T]:
        """Yield conversations or preference pairs, without the duplicates that must be dropped.

        A string is the `Cause` for which a row was skipped, and always passes.
        """
        for row in rows:
            content = (row.turns, row.answers, row.tools) if isinstance(row, Conversation) else row
            if isinstance(row, str) or self.should_keep(file, blake3(json.dumps(content, default=str).encode())):
                yield row

    def may_drop(self, file: DataFile) -> bool:
        """Return whether a duplicate in this file may have to be dropped, and not just counted."""
        return file.drop_duplicates or self._has_held_out

    def hold_out(self, hashers: Iterable[blake3]) -> None:
        """Enter the digests of further documents for evaluation."""
        self._has_held_out = True
        for hasher in hashers:
            self._execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", hasher.digest(_DIGEST_BYTES), _HELD_OUT)

    def save(self) -> None:
        """Write the digests seen so far to the disk."""
        self._execute("COMMIT")
        self._execute("BEGIN")

    def _remember_file(self, file: DataFile) -> None:
        documents = self.rows(file, rows_of(file)) if has_conversations(file) else self.parts(file)
        for _ in documents:
            pass

    def should_keep(self, file: DataFile, hasher: blake3) -> bool:
        """Remember a document's digest, count it if it is a duplicate, and return whether to train on it."""
        digest = hasher.digest(_DIGEST_BYTES)
        is_new = self._execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", digest, self.file_number).rowcount
        if is_new or self.file_number == _HELD_OUT:
            return True

        (original_file,) = self._execute("SELECT file FROM seen WHERE digest = ?", digest).fetchone()
        if original_file == _HELD_OUT:
            remark = _EVALUATED
        elif file.drop_duplicates:
            remark = _DROPPED
        else:
            remark = _KEPT
        self._counts[file.name, remark] += 1
        self._remarks.count(file.name, remark, self._counts[file.name, remark])
        return remark is _KEPT

    def _execute(self, statement: str, *values: object) -> sqlite3.Cursor:
        try:
            return self._database.execute(statement, values)
        except sqlite3.Error as error:
            raise DataError(f"the digests that find duplicates cannot be kept on the disk: {error}") from None
