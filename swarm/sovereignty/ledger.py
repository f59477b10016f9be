"""The ledger: a peer's append-only log of every message (frame) that it sends, with a Merkle tree over the entries.

    STATE/ledger.jsonl    one JSON line for each frame or gate decision (`swarm.sovereignty.entry`)
    STATE/ledger.tree     the nodes of the Merkle tree (`TreeFile`)

The ledger keeps three invariants:

  - Write, then send. A frame's line is written before the frame goes to the transport, and a failed write raises. The
    ledger may therefore list a frame that never left, but not the reverse. Only a power cut can lose the newest lines.
  - The file only grows. A line that a crash or a full disk has torn is closed with a newline and never rewritten.
    Readers skip it, because its frame did not leave.
  - Only durable entries are signed. `Ledger.grow` syncs the file and adds the new lines to the tree before its size and
    root, the *tree head*, are signed (`heads.py`). Other peers keep those heads (`notary.py`), so signed history cannot
    be changed unnoticed.

Writing a line costs only the hash of its payload, and adding it to the tree costs O(log n) hashes. The ledger counts
the payload bytes that are handed to the transport, so encryption, acknowledgements and the DHT's own upkeep come on
top. It also has an inbox of the frames that arrive, for which this peer signs receipts (`receipts.py`).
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
from swarm.errors import FULL_DISK_CODES, StateError, disk_errors
from swarm.sovereignty.entry import SALT_BYTES, Entry, Line, decode_line, encode_line, event_of, truncate_to_ms
from swarm.sovereignty.merkle import Frontier, consistency_proof, peaks_of, root_of
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.receipts import Buffer, FrameInbox
from swarm.sovereignty.statements import ends_inside_a_line
from swarm.sovereignty.tree_file import TreeFile
from swarm.text.escaping import shell_word

LEDGER_NAME = "ledger.jsonl"
DECIDED_BY = "gate"
"""The text in the recipient field of entries that are decisions."""
_ENTRY_SALT_BYTES = 2 * SALT_BYTES
"""Each entry has two salts: one for the consortium tier and one for the private tier."""
_ENTRIES_PER_SALT_DRAW = 256
_TAIL_SEARCH_BYTES = 4 * 1024 * 1024
"""How much of the ledger's end is searched for the tree's last entry. After a crash, the tree lacks far less."""
_LINES_PER_TURN = 64
"""The number of lines that are added to the tree before other tasks get a turn."""


class Ledger(AbstractContextManager["Ledger", None]):
    """One peer's ledger, open for appending."""

    def __init__(self, path: Path | None, clock: WallClock) -> None:
        """Open or create the ledger at `path`. Simulations pass None for a ledger that only keeps totals.

        Raises:
            StateError: The file cannot be written, or is not an intact ledger.
        """
        self._path = path
        self._clock = clock
        self._file: BinaryIO | None = None
        self._is_torn = False
        """Whether the file ends in the middle of a line."""
        self.size = 0
        """The number of entries in the file."""
        self._last_check = 0
        """The checksum of the last entry, from which the next entry's checksum starts."""
        self._salts: list[bytes] = []
        self._log: _MerkleLog | None = None
        self.totals: Counter[Kind] = Counter()
        """The bytes sent since the ledger was opened, by kind."""
        self.sent_to: Counter[str] = Counter()
        """The bytes sent since the ledger was opened, by recipient."""
        self.inbox: FrameInbox | None = None
        """The frames that have arrived, or None in a ledger that only keeps totals."""
        if path is None:
            return

        self.inbox = FrameInbox()
        try:
            with disk_errors(path, "write the ledger"):
                self._open(path)
        except StateError:
            self.close()
            raise

    def _open(self, path: Path) -> None:
        """Open the file, bring the tree up to date, and continue after the last entry."""
        if path.exists() and not path.is_file():
            raise StateError(f"cannot write the ledger {path}: it is not a file")
        # Without a buffer, a line has reached the operating system by the time that its frame is sent.
        self._file = path.open("ab+", buffering=0)
        self._is_torn = ends_inside_a_line(self._file)

        self._log = _MerkleLog(path)
        for _ in self._log.grow():
            pass
        if self._log.last_entry is not None:
            self.size = self._log.last_entry.n + 1
            self._last_check = self._log.last_entry.check

    def record(self, peer: str, kind: Kind, payload: bytes, permit_id: str) -> None:
        """Write the entry for a frame that is about to be sent to `peer`.

        Raises:
            StateError: The entry could not be written, so the frame must not be sent.
        """
        self.record_digest(peer, kind, len(payload), self.digest(payload).hex(), permit_id)

    def digest(self, payload: Buffer) -> bytes:
        """Return a frame's digest for its entry or receipt, or nothing if only totals are kept. This is thread-safe."""
        if self._file is None:
            return b""
        return blake3.blake3(payload).digest()

    def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
        """Write an entry as `record` does, for a payload that another thread or process has already hashed."""
        self._append(peer, kind, size, digest, permit_id)
        self.totals[kind] += size
        self.sent_to[peer] += size

    def note(self, content: bytes, line: str) -> None:
        """Write the entry for a decision, with `line` in its permit field and the digest of `content`.

        Raises:
            StateError: The entry could not be written, so nobody may act on the decision.
        """
        self._append(DECIDED_BY, Kind.DECISION, 0, blake3.blake3(content).hexdigest(), line)

    async def grow(self) -> int:
        """Sync the file to disk, add all new entries to the Merkle tree, and return the tree's size.

        Raises:
            StateError: The disk failed, or someone has edited the file.
        """
        assert self._file is not None and self._log is not None
        try:
            # If a crash lost entries under a signed head, this peer would appear to have truncated its ledger.
            await asyncio.to_thread(os.fsync, self._file.fileno())
            for _ in self._log.grow():
                await asyncio.sleep(0)
        except OSError as error:
            raise self._write_error(error) from None
        return self._log.frontier.size

    def root(self, size: int) -> bytes | None:
        """Return the Merkle root of the first `size` entries, or None if the tree has fewer."""
        assert self._log is not None
        if size > self._log.frontier.size:
            return None
        return root_of(self._log.tree.node, size)

    def proof(self, old_size: int, new_size: int) -> list[bytes]:
        """Return the proof that the first `old_size` entries are a prefix of the first `new_size`, if there is one."""
        assert self._log is not None
        if not old_size <= new_size <= self._log.frontier.size:
            return []
        return consistency_proof(self._log.tree.node, old_size, new_size)

    def _append(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
        """Write one entry to the file, or raise `StateError`."""
        if self._file is None:
            return
        if not self._salts:
            self._salts = _draw_salts()

        now_s = truncate_to_ms(self._clock())
        line = Line(self.size, now_s, peer, kind, size, digest, permit_id, self._salts.pop())
        unwritten, check = encode_line(line, self._last_check)
        if self._is_torn:
            # Close the torn line, so that it does not make this entry unreadable too.
            unwritten = b"\n" + unwritten

        try:
            # An unbuffered write may take only part of the data. If the disk is full, the next write raises the error.
            while unwritten:
                written_bytes = self._file.write(unwritten)
                self._is_torn = not unwritten[:written_bytes].endswith(b"\n")
                unwritten = unwritten[written_bytes:]
        except OSError as error:
            raise self._write_error(error) from None
        finally:
            # Readers accept a line that lacks only its newline, so it must count here too. Otherwise the next entry
            # would repeat its number.
            if unwritten in (b"", b"\n"):
                self.size += 1
                self._last_check = check

    def _write_error(self, error: OSError) -> StateError:
        assert self._path is not None
        folder = self._path.absolute().parent
        is_full = error.errno in FULL_DISK_CODES
        remedy = ". Free some space on that disk, or move the folder to a larger one" if is_full else ""
        return StateError(f"cannot write the ledger in {folder}, so nothing may leave: {error.strerror}{remedy}")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self._log is not None:
            self._log.close()

    def __exit__(self, *_: object) -> None:
        self.close()


def _draw_salts() -> list[bytes]:
    """Return the salts for many entries at once, because a system call for each entry would be slow."""
    random_bytes = os.urandom(_ENTRIES_PER_SALT_DRAW * _ENTRY_SALT_BYTES)
    starts = range(0, len(random_bytes), _ENTRY_SALT_BYTES)
    return [random_bytes[start : start + _ENTRY_SALT_BYTES] for start in starts]


class _MerkleLog:
    """The Merkle tree over the part of a ledger file that has been read so far."""

    def __init__(self, path: Path) -> None:
        """Open the ledger, and reuse the tree of an earlier process if it matches.

        Raises:
            OSError: One of the two files cannot be opened or read.
        """
        self._path = path
        self._lines = path.open("rb")
        self.tree = TreeFile(path.with_suffix(".tree"))
        self.last_entry = self._seek_past_entry(self.tree.size - 1)
        """The newest entry in the tree."""
        if self.last_entry is None:
            # The tree is empty or does not match this ledger, so rebuild it from the first line.
            self._lines.seek(0)
            self.tree.cut(0)
        else:
            self.tree.cut(self.last_entry.n + 1)
        self.frontier = Frontier(self.tree.size, peaks_of(self.tree.node, self.tree.size))

    def grow(self) -> Generator[None]:
        """Add the lines that were appended since the last call, yielding regularly so that other tasks can run.

        Raises:
            OSError: The disk failed.
            StateError: The entries are not numbered consecutively.
        """
        for lines_read, line in enumerate(self._lines, 1):
            entry = try_decode_line(line)
            if entry is not None:
                if entry.n != self.frontier.size:
                    command = f"tapestry audit verify {shell_word(self._path)}"
                    raise StateError(f"the ledger {self._path} was edited or is damaged: see `{command}`")
                self.tree.add(self.frontier.append(event_of(entry).leaf()))
                self.last_entry = entry
            if lines_read % _LINES_PER_TURN == 0:
                yield
        self.tree.flush()

    def close(self) -> None:
        self._lines.close()
        self.tree.close()

    def _seek_past_entry(self, number: int) -> Entry | None:
        """Return the entry with this number, and leave the file positioned after it.

        Returns None if the entry is not near the end of the file, or differs from the tree's leaf.
        """
        if number < 0:
            return None

        file_bytes = self._lines.seek(0, os.SEEK_END)
        self._lines.seek(max(0, file_bytes - _TAIL_SEARCH_BYTES))
        for line in self._lines:
            entry = try_decode_line(line)
            if entry is not None and entry.n == number:
                matches_tree = event_of(entry).leaf() == self.tree.node(0, number)
                return entry if matches_tree else None
        return None


def read_lines(path: Path) -> Iterator[bytes]:
    """Yield all lines of a ledger file, including torn ones, or raise `StateError` if it cannot be read."""
    with disk_errors(path, "read the ledger"), path.open("rb") as lines:
        yield from lines


def read_entries(path: Path) -> Iterator[Entry]:
    """Yield the entries of a ledger file, or raise `StateError` if it cannot be read.

    Torn lines are skipped, because their frames did not leave.
    """
    for line in read_lines(path):
        entry = try_decode_line(line)
        if entry is not None:
            yield entry


def read_totals(path: Path) -> dict[str, int]:
    """Return the bytes sent according to a whole ledger file, by kind.

    Raises:
        StateError: The file cannot be read, or has a bad line. The message names the first one.
    """
    totals: Counter[str] = Counter()
    for number, line in enumerate(read_lines(path), 1):
        try:
            entry = decode_line(line)
        except ValueError as error:
            raise StateError(f"{path}, line {number}: {error}") from None
        totals[entry.kind] += entry.bytes
    return dict(totals)


def try_decode_line(line: bytes) -> Entry | None:
    """Return the entry in a line, or None if the line is torn or otherwise invalid."""
    try:
        return decode_line(line)
    except ValueError:
        return None
