"""Counts documents and conversations that equal an earlier one, and drops them if their data set says so.

A copy of what the policy holds out for evaluation is always dropped. The split within the training text is in
`shards/held_out.py`. Digests lie in SQLite's file, so memory does not grow with the data.
"""

import json
import sqlite3
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from blake3 import blake3

from peers.data.chat import Conversation
from peers.data.formats.remarks import Remark, Remarks
from peers.data.gather import DataFile, Parts, parts_of
from peers.data.shards.chat_files import has_conversations, rows_of
from swarm.errors import DataError
from swarm.sovereignty.files.formats import FileKind, format_of

_KEPT = Remark("duplicates of earlier documents are kept", "`drop_duplicates = true` in the policy drops them")
_DROPPED = Remark("duplicates of earlier documents are dropped")
_EVALUATED = Remark("duplicates of documents for evaluation are not trained on")
_HELD_OUT = -1
T = TypeVar("T")


class Duplicates:
    """Give it each training file once. All methods raise DataError."""

    def __init__(self, remarks: Remarks, held_out: Sequence[DataFile] = (), path: Path | str = "", first: int = 0):
        """`path` keeps the digests for a later command, which goes on with file number `first`."""
        self._remarks, self._counts = Remarks(), Counter[tuple[str, Remark]]()
        self._seen = sqlite3.connect("", check_same_thread=False)
        self._run("ATTACH ? AS kept", bytes(path) if isinstance(path, Path) else path)
        self._run("CREATE TABLE IF NOT EXISTS kept.seen (digest BLOB PRIMARY KEY, file INTEGER) WITHOUT ROWID")
        self._run("DELETE FROM seen WHERE file >= ?", first)
        self.number, self._has_held_out = _HELD_OUT, False
        for file in held_out:
            with suppress(DataError):  # it may hold a task's questions; a command that scores on it names any fault
                deque(self.rows(file, rows_of(file)) if has_conversations(file) else self.parts(file), 0)
        self._remarks = remarks
        self.number, self._has_held_out = first, bool(held_out)

    def close(self) -> None:
        self._seen.close()

    __del__ = close

    def parts(self, file: DataFile, read: Callable[[], Parts] | None = None) -> Parts:
        """Filters the `parts_of` a file. Plain text may not fit into memory, so to drop it takes two readings."""
        form, read = format_of(file.name), read or partial(parts_of, file, remarks=self._remarks)
        if form is None or form.kind is not FileKind.TEXT:
            yield from (part for part in read() if self._keeps(file, blake3(part[0])))
            return
        digest, may_drop = blake3(), file.drop_duplicates or self._has_held_out
        for part, ends in read():
            digest.update(part)
            if not may_drop:
                yield part, ends
            if ends and self._keeps(file, digest) and may_drop:
                yield from read()

    def rows(self, file: DataFile, rows: Iterable[T]) -> Iterator[T]:
        """Filters conversations or preferences. The causes of skipped rows pass."""
        for row in rows:
            content = (row.turns, row.answers, row.tools) if isinstance(row, Conversation) else row
            if isinstance(row, str) or self._keeps(file, blake3(json.dumps(content, default=str).encode())):
                yield row

    def save(self) -> None:
        self._run("COMMIT")
        self._run("BEGIN")

    def _keeps(self, file: DataFile, content: blake3) -> bool:
        digest = content.digest(16)
        is_new = self._run("INSERT OR IGNORE INTO seen VALUES (?, ?)", digest, self.number).rowcount
        if is_new or self.number == _HELD_OUT:
            return True
        (first,) = self._run("SELECT file FROM seen WHERE digest = ?", digest).fetchone()
        remark = _EVALUATED if first == _HELD_OUT else _DROPPED if file.drop_duplicates else _KEPT
        self._counts[file.name, remark] += 1
        self._remarks.count(file.name, remark, self._counts[file.name, remark])
        return remark is _KEPT

    def _run(self, statement: str, *values: object) -> sqlite3.Cursor:
        try:
            return self._seen.execute(statement, values)
        except sqlite3.Error as error:
            raise DataError(f"the digests that find duplicates cannot be kept on the disk: {error}") from None
