"""Records every byte that leaves: one JSON line per frame, written before the frame goes, and a Merkle log over them.

The file only grows. A line torn by a crash or a full disk is closed with a newline, never rewritten; its frame did not
leave. The ledger counts payload bytes that are handed to the transport. Transport encryption, acknowledgements and the
DHT's own upkeep come on top.

    STATE/ledger.jsonl    the lines (swarm.sovereignty.entry)
    STATE/ledger.tree     the log's nodes (`TreeFile`)

Writing a line takes only the hash of its payload. Before a head is signed, `grow` takes the new lines into the tree,
with O(log n) hashes each. Frames that arrive are noted here too, for receipts (swarm.sovereignty.receipts).
"""

import asyncio
import os
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO

import blake3

from swarm.clock import WallClock
from swarm.errors import StateError, disk_errors
from swarm.sovereignty.entry import SALT_BYTES, Entry, Line, decode_line, encode_line, event_of, truncate_to_ms
from swarm.sovereignty.merkle import HASH_BYTES, Frontier, consistency_proof, peaks_of, root_of
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.receipts import Buffer, FrameInbox
from swarm.sovereignty.statements import ends_inside_a_line
from swarm.text.escaping import shell_word

_FLUSH_BYTES = 64 * 1024
LEDGER_NAME = "ledger.jsonl"
DECIDED_BY = "gate"
"""Stands for the recipient in entries that are decisions."""
_SALTS_AT_ONCE = 256
_NEAR_BYTES = 4 * 1024 * 1024
"""The end of the ledger that is searched for the tree's last entry. After a crash the tree lacks far less."""
_LINES_AT_ONCE = 64
"""Lines taken into the tree before other tasks get a turn."""


def stored_nodes(size: int) -> int:
    """Nodes kept for a log of `size` entries."""
    return 2 * size - size.bit_count()


def node_position(level: int, index: int) -> int:
    """Where a node lies, in nodes: after the last leaf under it and the smaller nodes that leaf completes."""
    return stored_nodes((index + 1 << level) - 1) + level


class TreeFile:
    """Keeps a log's complete tree nodes on disk, 32 bytes each, so that proofs cost O(log n) reads and no memory.

    The file is derived from the ledger, and made anew if it is missing, short or of another ledger. Only the peer that
    wrote it trusts it. Each leaf is followed by the nodes that it completes, so the file only ever grows.
    A crash loses nodes that were not flushed, and they are made anew too.
    """

    def __init__(self, path: Path) -> None:
        """Opens or makes the file. Raises OSError."""
        path.touch()
        self._file: BinaryIO = path.open("rb+", buffering=0)
        self._flushed = self._file.seek(0, 2) // HASH_BYTES
        self._fresh = bytearray()

    @property
    def size(self) -> int:
        """Entries of the log whose nodes are all here."""
        nodes = self._flushed + len(self._fresh) // HASH_BYTES
        size = nodes // 2
        while stored_nodes(size + 1) <= nodes:
            size += 1
        return size

    def cut(self, size: int) -> None:
        """Forgets every node that the first `size` entries do not complete."""
        self.flush()
        self._flushed = stored_nodes(size)
        self._file.truncate(self._flushed * HASH_BYTES)
        self._file.seek(self._flushed * HASH_BYTES)

    def add(self, nodes: list[bytes]) -> None:
        """Appends the nodes that one leaf completes. Raises OSError."""
        self._fresh += b"".join(nodes)
        if len(self._fresh) >= _FLUSH_BYTES:
            self.flush()

    def node(self, level: int, index: int) -> bytes:
        """A complete node. Raises OSError."""
        at = node_position(level, index)
        if at >= self._flushed:
            first = (at - self._flushed) * HASH_BYTES
            return bytes(self._fresh[first : first + HASH_BYTES])
        self._file.seek(at * HASH_BYTES)
        return self._file.read(HASH_BYTES)

    def flush(self) -> None:
        """Hands new nodes to the system. Raises OSError."""
        while self._fresh:
            self._file.seek(self._flushed * HASH_BYTES)
            written = self._file.write(self._fresh) // HASH_BYTES  # a part of a node is written again, whole
            del self._fresh[: written * HASH_BYTES]
            self._flushed += written

    def close(self) -> None:
        self._file.close()


class Ledger(AbstractContextManager["Ledger", None]):
    """One peer's ledger; `totals` counts bytes by kind since it was opened."""

    def __init__(self, path: Path | None, clock: WallClock) -> None:
        """Opens `path` for appending; None keeps totals only (simulations).

        Raises:
            StateError: the file cannot be written, or is not a whole ledger.
        """
        self._clock = clock
        self._file: BinaryIO | None = None
        self._is_torn = False
        self.size = 0
        """Entries on file."""
        self._check = 0
        self._salts: list[bytes] = []
        self._log: _Log | None = None
        self.totals: Counter[Kind] = Counter()
        self.sent_to: Counter[str] = Counter()
        """Bytes by recipient since it was opened."""
        self.inbox: FrameInbox | None = None if path is None else FrameInbox()
        """Frames that arrived; None in a ledger that keeps totals only."""
        if path is not None:
            try:
                with disk_errors(path, "write the ledger"):
                    self._open(path)
            except StateError:
                self.close()
                raise

    def _open(self, path: Path) -> None:
        if path.exists() and not path.is_file():
            raise StateError(f"cannot write the ledger {path}: it is not a file")
        self._file = path.open("ab+", buffering=0)
        self._is_torn = ends_inside_a_line(self._file)
        self._log = _Log(path)
        for _ in self._log.grow():
            pass
        if self._log.last is not None:
            self.size, self._check = self._log.last.n + 1, self._log.last.check

    def record(self, peer: str, kind: Kind, payload: bytes, permit_id: str) -> None:
        """Writes one line. Raises StateError when the disk refuses: then the frame must not go."""
        self.record_digest(peer, kind, len(payload), self.digest(payload).hex(), permit_id)

    def digest(self, payload: Buffer) -> bytes:
        """Of a frame, for its line or receipt; empty in a ledger that keeps totals only. Any thread may call it."""
        return b"" if self._file is None else blake3.blake3(payload).digest()

    def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
        """As `record`, for a payload that another thread or process has hashed."""
        self._append(peer, kind, size, digest, permit_id)
        self.totals[kind] += size
        self.sent_to[peer] += size

    def note(self, content: bytes, line: str) -> None:
        """Enters a decision of the gate: its line, and the digest of its content.

        Raises StateError when the disk refuses: then the decision must not be acted on.
        """
        self._append(DECIDED_BY, Kind.DECISION, 0, blake3.blake3(content).hexdigest(), line)

    async def grow(self) -> int:
        """Takes every new line into the Merkle log; returns the log's size. No crash can lose these entries any more.

        Raises:
            StateError: the disk refuses, or the file was edited meanwhile.
        """
        assert self._file is not None and self._log is not None
        try:
            await asyncio.to_thread(os.fsync, self._file.fileno())
            for _ in self._log.grow():
                await asyncio.sleep(0)
        except OSError as error:
            raise StateError(f"cannot write the ledger, so nothing may leave: {error.strerror}") from None
        return self._log.edge.size

    def root(self, size: int) -> bytes | None:
        """The Merkle root of the first `size` entries; None where fewer are in the log."""
        assert self._log is not None
        return root_of(self._log.tree.node, size) if size <= self._log.edge.size else None

    def proof(self, old_size: int, new_size: int) -> list[bytes]:
        """The proof that the first `old_size` entries begin the first `new_size`; empty if there is none."""
        assert self._log is not None
        if not old_size <= new_size <= self._log.edge.size:
            return []
        return consistency_proof(self._log.tree.node, old_size, new_size)

    def _append(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
        if self._file is None:
            return
        if not self._salts:  # two for an entry; many are drawn at once, since each call to the system is slow
            drawn = os.urandom(_SALTS_AT_ONCE * 2 * SALT_BYTES)
            self._salts = [drawn[at : at + 2 * SALT_BYTES] for at in range(0, len(drawn), 2 * SALT_BYTES)]
        now_s = truncate_to_ms(self._clock())
        line = Line(self.size, now_s, peer, kind, size, digest, permit_id, self._salts.pop())
        data, check = encode_line(line, self._check)
        left = b"\n" + data if self._is_torn else data
        try:
            while left:
                written = self._file.write(left)  # an unbuffered write may take only a part; the next one says why
                self._is_torn = not left[:written].endswith(b"\n")
                left = left[written:]
        except OSError as error:
            raise StateError(f"cannot write the ledger, so nothing may leave: {error.strerror}") from None
        finally:
            if left in (b"", b"\n"):  # a line that lacks only its newline is an entry to every reader
                self.size, self._check = self.size + 1, check

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self._log is not None:
            self._log.close()

    def __exit__(self, *_: object) -> None:
        self.close()


class _Log:
    """The Merkle log over a ledger file, as far as it was read."""

    def __init__(self, path: Path) -> None:
        """Opens the ledger, and the tree that an earlier process has made of it. Raises OSError."""
        self._path = path
        self._lines = path.open("rb")
        self.tree = TreeFile(path.with_suffix(".tree"))
        self.last = self._find(self.tree.size - 1)
        """The entry taken in last."""
        if self.last is None:
            self._lines.seek(0)
        self.tree.cut(0 if self.last is None else self.last.n + 1)
        self.edge = Frontier(self.tree.size, peaks_of(self.tree.node, self.tree.size))

    def grow(self) -> Generator[None]:
        """Takes in what was appended, some lines at a time. Raises OSError or StateError."""
        for taken, line in enumerate(self._lines, 1):
            entry = try_decode_line(line)
            if entry is not None:
                if entry.n != self.edge.size:
                    command = f"tapestry audit verify {shell_word(self._path)}"
                    raise StateError(f"the ledger {self._path} was edited or is damaged: see `{command}`")
                self.tree.add(self.edge.append(event_of(entry).leaf()))
                self.last = entry
            if not taken % _LINES_AT_ONCE:
                yield
        self.tree.flush()

    def close(self) -> None:
        self._lines.close()
        self.tree.close()

    def _find(self, number: int) -> Entry | None:
        """Finds an entry and leaves the file at its end; None if it is not near the file's end, or not the tree's."""
        if number < 0:
            return None
        self._lines.seek(max(0, self._lines.seek(0, os.SEEK_END) - _NEAR_BYTES))
        for entry in map(try_decode_line, self._lines):
            if entry is not None and entry.n == number:
                return entry if event_of(entry).leaf() == self.tree.node(0, number) else None
        return None


def read_lines(path: Path) -> Iterator[bytes]:
    """The lines of a ledger file, torn ones too. Raises StateError if it cannot be read."""
    with disk_errors(path, "read the ledger"), path.open("rb") as lines:
        yield from lines


def read_entries(path: Path) -> Iterator[Entry]:
    """The entries of a ledger file. A torn line is left out, since its frame did not leave. Raises StateError."""
    return filter(None, map(try_decode_line, read_lines(path)))


def read_totals(path: Path) -> dict[str, int]:
    """Bytes by kind over a whole ledger file. Raises StateError naming the first bad line, or why it cannot be read."""
    totals: Counter[str] = Counter()
    for number, line in enumerate(read_lines(path), 1):
        try:
            entry = decode_line(line)
        except ValueError as error:
            raise StateError(f"{path}, line {number}: {error}") from None
        totals[entry.kind] += entry.bytes
    return dict(totals)


def try_decode_line(line: bytes) -> Entry | None:
    """The entry in a line, or None for one that was torn."""
    try:
        return decode_line(line)
    except ValueError:
        return None
