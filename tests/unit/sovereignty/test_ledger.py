"""The ledger writes one line for each frame (message) before it is sent, even after a crash or on a full disk.

The lines are also the leaves of a Merkle tree, which `grow` brings up to date, and which is cached in `ledger.tree`.
"""

import asyncio
import errno
import io
import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import blake3
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarm.errors import StateError
from swarm.sovereignty.entry import Entry, decode_line, event_of
from swarm.sovereignty.ledger import Ledger, read_totals
from swarm.sovereignty.merkle import InMemoryTree, is_extension, roots_at
from swarm.sovereignty.permit import Kind
from tests.long import example_count


class Frame(NamedTuple):
    """The arguments of `Ledger.record`."""

    peer: str
    kind: Kind
    payload: bytes
    permit: str


UPDATE = Frame("peer one", Kind.UPDATE, b"abc", "update/1")
ANNOUNCEMENT = Frame("directory", Kind.ANNOUNCE, b"", "protocol")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "ledger.jsonl"


def open_ledger(path: Path | None, now_s: float = 0.0) -> Ledger:
    return Ledger(path, lambda: now_s)


def record(ledger: Ledger, frame: Frame = UPDATE, *, times: int = 1) -> None:
    for _ in range(times):
        ledger.record(frame.peer, frame.kind, frame.payload, frame.permit)


def read_entries(path: Path) -> list[Entry]:
    return [decode_line(line) for line in path.read_bytes().splitlines()]


def read_leaves(path: Path) -> list[bytes]:
    return [event_of(entry).leaf() for entry in read_entries(path)]


def read_numbers_of_intact_entries(path: Path) -> list[int]:
    numbers = []
    for line in path.read_bytes().splitlines():
        with suppress(ValueError):
            numbers.append(decode_line(line).n)
    return numbers


class FillingFile:
    """A file on a disk that takes `free_bytes` more, and then is full."""

    def __init__(self, path: Path, free_bytes: int = 0) -> None:
        self._file = path.open("ab", buffering=0)
        self.free_bytes = free_bytes

    def write(self, data: bytes) -> int:
        if not self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        accepted = data[: self.free_bytes]
        self.free_bytes -= len(accepted)
        return self._file.write(accepted)

    def close(self) -> None:
        self._file.close()


class FullBeforeTheNewline(FillingFile):
    """A file with space for a line of any length, but not for its newline."""

    def write(self, data: bytes) -> int:
        self.free_bytes = len(data) - 1
        return super().write(data)


class SevenBytesAtATime(FillingFile):
    def write(self, data: bytes) -> int:
        return self._file.write(data[:7])


def test_each_line_describes_the_frame_that_was_sent(path: Path) -> None:
    with open_ledger(path, now_s=17.5) as ledger:
        record(ledger, UPDATE)
        record(ledger, ANNOUNCEMENT)
        entries = read_entries(path)  # the lines are in the file even before it is closed

    assert [entry.n for entry in entries] == [0, 1]
    salts = set()
    for entry, frame in zip(entries, [UPDATE, ANNOUNCEMENT], strict=True):
        assert entry.at == 17.5
        assert (entry.peer, entry.kind, entry.permit) == (frame.peer, frame.kind, frame.permit)
        assert entry.bytes == len(frame.payload)
        assert entry.digest == blake3.blake3(frame.payload).hexdigest()
        assert len(entry.salts) == 64
        salts |= {entry.salts[:32], entry.salts[32:]}
    assert len(salts) == 4, "each entry has two fresh salts"


KINDS_AND_SIZES = st.lists(st.tuples(st.sampled_from(Kind), st.integers(0, 300)), max_size=6)


@settings(max_examples=example_count(30), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(sessions=st.lists(KINDS_AND_SIZES, max_size=4))
def test_totals_over_restarts_are_what_was_recorded(path: Path, sessions: list[list[tuple[Kind, int]]]) -> None:
    path.write_bytes(b"")
    all_bytes = Counter()

    for frames in sessions:
        session_bytes = Counter()
        with open_ledger(path) as ledger:
            for kind, size in frames:
                ledger.record("peer", kind, bytes(size), "permit")
                all_bytes[kind] += size
                session_bytes[kind] += size
                assert dict(ledger.totals) == dict(session_bytes)

    assert read_totals(path) == dict(all_bytes)


@pytest.mark.parametrize("torn_line", [b'{"at":1,"pe', b"{", b"\xff"])
def test_a_line_torn_by_a_crash_is_closed_and_never_rewritten(path: Path, torn_line: bytes) -> None:
    with open_ledger(path) as ledger:
        record(ledger)
    after_crash = path.read_bytes() + torn_line
    path.write_bytes(after_crash)

    with open_ledger(path) as ledger:
        record(ledger)
        assert ledger.size == 2

    assert path.read_bytes().startswith(after_crash + b"\n")
    assert decode_line(path.read_bytes().splitlines()[-1]).n == 1
    with pytest.raises(StateError, match="line 2"):
        read_totals(path)


def test_reopening_an_intact_ledger_adds_no_empty_line(path: Path) -> None:
    for _ in range(3):
        with open_ledger(path) as ledger:
            record(ledger)

    assert len(read_entries(path)) == 3
    assert b"\n\n" not in path.read_bytes()


@pytest.mark.parametrize("free_bytes", [0, 1, 50])
def test_on_a_full_disk_nothing_counts_as_sent_and_the_next_line_stands_alone(path: Path, free_bytes: int) -> None:
    ledger = open_ledger(path)
    record(ledger)
    first_line = path.read_bytes()
    ledger.close()
    file = FillingFile(path, free_bytes)
    ledger._file = file  # type: ignore[assignment]

    for _ in range(2):
        with pytest.raises(StateError, match=f"in {re.escape(str(path.parent))}, .*No space left.* Free some space"):
            record(ledger)
    assert ledger.totals == {Kind.UPDATE: len(UPDATE.payload)}

    file.free_bytes = 10_000
    record(ledger)
    ledger.close()

    # What fitted of the failed line stays in the file, and the next entry takes its number on a new line.
    assert path.read_bytes().startswith(first_line)
    added = path.read_bytes().removeprefix(first_line)
    assert added[:free_bytes].startswith(b'{"n":1,'[:free_bytes])
    assert added[free_bytes:].startswith(b'\n{"n":1' if free_bytes else b'{"n":1')
    assert read_numbers_of_intact_entries(path) == [0, 1]
    assert ledger.totals == {Kind.UPDATE: 2 * len(UPDATE.payload)}


def test_short_writes_are_completed(path: Path) -> None:
    with open_ledger(None) as ledger:
        ledger._file = SevenBytesAtATime(path)  # type: ignore[assignment]
        record(ledger, UPDATE)
        record(ledger, ANNOUNCEMENT)

    assert [entry.peer for entry in read_entries(path)] == [UPDATE.peer, ANNOUNCEMENT.peer]


def test_a_device_without_space_refuses_every_line(path: Path) -> None:
    with open_ledger(path) as ledger:
        assert ledger._file is not None
        ledger._file.close()
        ledger._file = io.FileIO("/dev/full", "w")  # type: ignore[assignment]

        with pytest.raises(StateError, match="nothing may leave"):
            record(ledger)

        assert not ledger.totals
        assert not ledger.size


def test_ledger_that_cannot_be_opened_raises_a_state_error(tmp_path: Path) -> None:
    for unwritable in (tmp_path, tmp_path / "none" / "ledger.jsonl", Path("/dev/full")):
        with pytest.raises(StateError, match="cannot write the ledger"):
            open_ledger(unwritable)


def test_ledger_that_cannot_be_read_raises_a_state_error(tmp_path: Path) -> None:
    for unreadable in (tmp_path, tmp_path / "none"):
        with pytest.raises(StateError, match="cannot read the ledger"):
            read_totals(unreadable)


@settings(max_examples=example_count(150), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(noise=st.binary(max_size=80) | st.just(b'{"x":' + b"[" * 50_000))
def test_arbitrary_bytes_give_totals_or_a_state_error(path: Path, noise: bytes) -> None:
    path.write_bytes(noise)

    try:
        read_totals(path)
    except StateError as error:
        assert "line" in str(error)


def test_without_a_file_only_totals_are_kept() -> None:
    with open_ledger(None) as ledger:
        record(ledger, UPDATE)
        record(ledger, ANNOUNCEMENT)

    assert ledger.totals == {Kind.UPDATE: len(UPDATE.payload), Kind.ANNOUNCE: 0}


# --- the Merkle tree --------------------------------------------------------------------------------------------------


class Session(NamedTuple):
    """A process records frames, and grows the tree or dies first. Then the end of the tree's file is lost."""

    frames: int
    grows_tree: bool
    lost_bytes: int


SESSIONS = st.builds(Session, frames=st.integers(0, 9), grows_tree=st.booleans(), lost_bytes=st.integers(0, 40))


@settings(max_examples=example_count(12), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(sessions=st.lists(SESSIONS, min_size=1, max_size=5))
def test_the_log_survives_restarts_crashes_and_the_loss_of_its_tree(path: Path, sessions: list[Session]) -> None:
    tree_file = path.with_suffix(".tree")
    path.write_bytes(b"")
    tree_file.unlink(missing_ok=True)
    earlier_roots: dict[int, bytes] = {}
    size = 0

    for session in sessions:
        with open_ledger(path, now_s=3.25) as ledger:
            for number in range(session.frames):
                ledger.record("peer", Kind.RESULT, bytes(number), "permit")
            if session.grows_tree:
                size = asyncio.run(ledger.grow())
                assert size == len(read_entries(path)) == ledger.size

            root = ledger.root(size)
            assert root is not None
            assert root == roots_at(read_leaves(path), [size])[size]
            for old_size, old_root in earlier_roots.items():
                assert ledger.root(old_size) == old_root
                assert is_extension(old_size, old_root, size, root, ledger.proof(old_size, size))
            earlier_roots[size] = root

        os.truncate(tree_file, max(0, tree_file.stat().st_size - session.lost_bytes))


def test_tree_of_another_ledger_is_rebuilt(tmp_path: Path) -> None:
    for name in ("a", "b"):
        with open_ledger(tmp_path / f"{name}.jsonl") as ledger:
            record(ledger, times=5)
            asyncio.run(ledger.grow())

    (tmp_path / "b.tree").replace(tmp_path / "a.tree")

    with open_ledger(tmp_path / "a.jsonl") as ledger:
        assert ledger.root(5) == roots_at(read_leaves(tmp_path / "a.jsonl"), [5])[5]


def test_a_ledger_with_a_line_missing_is_not_continued(path: Path) -> None:
    with open_ledger(path) as ledger:
        record(ledger, times=3)

    first, _, third = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(first + third)
    path.with_suffix(".tree").unlink()

    with pytest.raises(StateError, match="was edited or is damaged"):
        open_ledger(path)


def test_entry_that_lacks_only_its_newline_keeps_its_number(path: Path) -> None:
    with open_ledger(path) as ledger:
        record(ledger)
        real_file = ledger._file
        ledger._file = FullBeforeTheNewline(path)  # type: ignore[assignment]
        with pytest.raises(StateError, match="No space left"):
            record(ledger)
        ledger._file.close()

        ledger._file = real_file
        record(ledger)

        assert asyncio.run(ledger.grow()) == 3
    assert [entry.n for entry in read_entries(path)] == [0, 1, 2]


def test_growing_the_tree_needs_few_hashes_and_yields_to_the_event_loop(path: Path) -> None:
    entries = 1000
    loop_turns = 0

    async def count_loop_turns() -> None:
        nonlocal loop_turns
        while True:
            loop_turns += 1
            await asyncio.sleep(0)

    async def grow_while_counting(ledger: Ledger) -> None:
        counting = asyncio.create_task(count_loop_turns())
        await ledger.grow()
        counting.cancel()

    with open_ledger(path) as ledger:
        record(ledger, ANNOUNCEMENT, times=entries)
        asyncio.run(grow_while_counting(ledger))

    assert loop_turns >= entries // 64, "other tasks run at least once in 64 entries"
    complete_subtrees = 2 * entries - entries.bit_count()
    assert path.with_suffix(".tree").stat().st_size == 32 * complete_subtrees, "each has one hash"


def test_the_tree_on_disk_is_the_one_in_memory(path: Path) -> None:
    entries = 21

    with open_ledger(path) as ledger:
        record(ledger, ANNOUNCEMENT, times=entries)
        asyncio.run(ledger.grow())

        on_disk = ledger._log.tree  # type: ignore[union-attr]
        in_memory = InMemoryTree(read_leaves(path))
        for level in range(entries.bit_length()):
            for index in range(entries // 2**level):
                assert on_disk.node(level, index) == in_memory.node(level, index)
