"""Keeps a verified chain of commit records in a store, and reads the saved results that those records name.

`swarm.sync.client` fetches the records, and `StoredChain` saves each one as soon as it is verified, together with any
restarts that the founders have signed. A long chain therefore takes no memory, and the next process resumes after the
last saved record. `Archive` reads past rounds back, for replays and for other peers.

A record's *value* is what its round has decided, and its *results* are the round's averaged chunks. A *restart* is a
document with which the founders name new voters after some record. Each begins a new, higher *term*.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache

import msgspec

from swarm.chain.position import (
    ChainPosition,
    check_batch,
    check_opening_is_timely,
    is_named_by_restart,
    newer_restart,
    stored_end,
    stored_position,
    stored_rules,
)
from swarm.chain.records import Decided, Record, Value, round_of, value_digest
from swarm.chain.restarts import check_signers
from swarm.chain.roster import Roster, read_roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.input_space import input_memory_bytes
from swarm.storage.store import Store
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Buffer
from swarm.vector.threads import Yielder


async def save_decided(store: Store, decided: Decided) -> None:
    """Save a verified record, after any restarts that it carries."""
    if decided.voters is not None and decided.voters.restarts:
        await store.save_restarts(encode_restarts(decided.voters.restarts))
    await store.save_record(decided.value.round, decided.record)


async def keep_results(store: Store, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
    """Save the results of the value with this digest, or hold them in memory if the peer defers its writes."""
    if store.deferred.is_active:
        store.deferred.keep_results(round_number, digest, results)
    else:
        await store.save_results(round_number, digest, results)


def encode_restarts(documents: Sequence[bytes]) -> bytes:
    """Return the content of the file `STATE/restarts` for these signed restarts."""
    return msgspec.msgpack.encode(tuple(documents))


def load_restarts(store: Store) -> tuple[bytes, ...]:
    """Return the restarts that this peer has accepted last, in the order of their terms.

    Raises:
        StateError: Their file is damaged.
    """
    data = store.load_restarts()
    if data is None:
        return ()
    try:
        return msgspec.msgpack.decode(data, type=tuple[bytes, ...])
    except msgspec.DecodeError as error:
        raise StateError(f"the founders' restart in the state folder is corrupted ({error})") from None


class StoredChain:
    """A verified chain of records from the trusted position `start` up to `position`.

    Without a `start`, the chain begins at the charter and resumes after the last saved record, under any saved restarts
    that name that record. All methods raise StateError if the disk fails.
    """

    def __init__(self, run: Run, store: Store, start: ChainPosition | None = None) -> None:
        self.run = run
        self.store = store
        self._lock = asyncio.Lock()
        if start is not None:
            self.start = start
            self.position = start
            return

        self.start = ChainPosition.genesis(run)
        self.position = stored_end(run, store.load_record)
        restarts = load_restarts(store)
        if restarts and is_named_by_restart(run, restarts, self.position):
            self.position = self.position.restarted(run, restarts)

    async def load(self, start: ChainPosition) -> None:
        """Begin at a trusted position, and follow the saved records after it for as long as each names the previous."""
        self.start = start
        self.position = start
        last_round = start.round
        last_digest = start.digest
        while saved := self._read_value(last_round + 1):
            value, digest = saved
            if value.previous != last_digest:
                break
            last_round += 1
            last_digest = digest
            await asyncio.sleep(0)

        # The first record is verified again, because the founders may have restarted the run at `start`.
        if last_round > self.start.round and self.after(self.start) is not None:
            end = self.at(last_round)
            self.position = self.start if end is None else end

    async def advance(self, record: bytes) -> None:
        """Verify and save the next record. A record of any other round is ignored.

        Raises:
            ProtocolError: The record is for the next round, but no quorum has signed it.
        """
        async with self._lock:
            if round_of(record) != self.position.round + 1:
                return
            await self.add(self.position.verify(self.run, record))

    async def add(self, decided: Decided) -> None:
        """Append a record that the caller has verified from `position`."""
        await save_decided(self.store, decided)
        self.position = ChainPosition.after(self.run, decided)

    async def add_batch(self, records: Sequence[bytes]) -> None:
        """Append old records, checking only their links and votes.

        Raises:
            ProtocolError: One of them is invalid. None has been saved.
        """
        end, restarts = check_batch(self.run, self.position, records)
        if restarts:
            await self.store.save_restarts(encode_restarts(restarts))
        await self.store.save_records(self.position.round + 1, records)
        self.position = end

    def cut(self, position: ChainPosition) -> None:
        """Shorten the chain to a position, setting the later records aside."""
        # Going backwards leaves a chain without gaps if the process dies on the way.
        for round_number in range(self.position.round, position.round, -1):
            self.store.set_aside_record(round_number)
        self.position = position

    async def exchange(self, since: ChainPosition, until: ChainPosition, records: Sequence[Decided]) -> bool:
        """Switch to a fork, by replacing the records from `since` to `until` with ones verified from `since`.

        Returns:
            False if the chain no longer ends at `until`, because a witness's chain may grow while a fork is fetched.
        """
        async with self._lock:
            if self.position is not until:
                return False
            self.cut(since)
            for decided in records:
                await self.add(decided)
            return True

    async def restart(
        self, documents: tuple[bytes, ...], going_back: Callable[[ChainPosition], Awaitable[None]]
    ) -> None:
        """Accept the founders' restarts, and cut the chain back to the record that the newest one names.

        `going_back` is awaited with the new position after the restarts are saved, and before any record is set aside.

        Raises:
            ProtocolError: A restart is invalid, names an unknown record, or has no term above the one in force.
        """
        async with self._lock:
            known = load_restarts(self.store)
            newest = newer_restart(self.run, documents, self.position.voter_set.term, known)
            if newest is None or newest.round > self.position.round:
                return  # either nothing is new, or records are missing, after which the restart is sent again
            check_signers(documents[-1], self.run, self.position.rules)
            check_opening_is_timely(self.run, documents[-1], self.position, known)

            named_position = self.at(newest.round)
            if named_position is None:
                raise ProtocolError(f"the record of round {newest.round}, which a restart names, is not here")
            restarted_position = named_position.restarted(self.run, documents)
            await self.store.save_restarts(encode_restarts(restarted_position.voter_set.restarts))
            await going_back(restarted_position)
            self.cut(restarted_position)

    @property
    def restarts(self) -> tuple[bytes, ...]:
        """The restarts that were accepted last, in the order of their terms."""
        return load_restarts(self.store)

    def at(self, round_number: int) -> ChainPosition | None:
        """Return the position after a round, or None if its record is not here."""
        for known in (self.position, self.start):
            if known.round == round_number:
                return known
        return self.saved_at(round_number)

    def saved_at(self, round_number: int) -> ChainPosition | None:
        """Like `at`, but from the saved records alone, which ignores a restart that no record carries yet."""
        return stored_position(self.run, self.store.load_record, round_number)

    def after(self, position: ChainPosition) -> Decided | None:
        """Verify the saved record that follows a position again, and return it, or None if it is missing or damaged."""
        try:
            return position.verify(self.run, self.store.load_record(position.round + 1) or b"")
        except ProtocolError:
            return None

    def record(self, round_number: int) -> bytes | None:
        """Return the record of a round, or None if this chain has none."""
        if not 1 <= round_number <= self.position.round:
            return None
        return self.store.load_record(round_number)

    def value(self, number: int) -> tuple[Value, bytes]:
        """Return the value that a round after `start` has decided, and its digest."""
        saved = self._read_value(number)
        if saved is None:
            raise StateError(f"the record of round {number} was damaged just now: check the disk, and start again")
        return saved

    def _read_value(self, number: int) -> tuple[Value, bytes] | None:
        """Return a saved record's value and its digest without verifying it, or None if it is missing or malformed."""
        try:
            encoded = wire.decode(self.store.load_record(number) or b"", Record).value
            return wire.decode(encoded, Value), value_digest(encoded)
        except ProtocolError:
            return None


class Archive:
    """Reads a store's records, and the saved results of recent rounds and of the value that this peer voted for.

    The results of a value are stored one after the other, and only the last one may be shorter than the first.
    """

    def __init__(self, run: Run, store: Store) -> None:
        self._run = run
        self._store = store
        self._decode_cached = lru_cache(2)(self._decode_record)
        self.head_record: tuple[int, bytes] | None = None
        """The round and record of the peer's head, if known, because the next round asks for them two dozen times."""

    def result(self, value: Value, digest: bytes, chunk: int) -> bytes | None:
        """Return one chunk's encoded result for a value with this digest, or None if it is missing or damaged."""
        run = self._run.of_round(value.round)
        offset = chunk * run.encoded_bytes(0)
        length = run.encoded_bytes(chunk)
        data = self._store.deferred.load_result(value.round, digest, offset, length)
        if data is None:
            data = self._store.load_result(value.round, digest, offset, length)
        if data is None or result_digest(value.contributors[chunk], data) != value.chunk_digests[chunk]:
            return None
        return data

    async def results(self, value: Value, digest: bytes) -> list[Buffer] | None:
        """Return all encoded results of a value without copying them, or None if any is missing or damaged."""
        run = self._run.of_round(value.round)
        data = self._store.deferred.results(value.round, digest)
        if data is None:
            data = self._store.map_results(value.round, digest)
        if data is None:
            return None

        view = memoryview(data)
        stride_bytes = run.encoded_bytes(0)
        results: list[Buffer] = []
        for chunk in range(len(value.chunk_digests)):
            start = chunk * stride_bytes
            results.append(view[start : start + run.encoded_bytes(chunk)])

        yielder = Yielder()
        for bitmap, result, expected_digest in zip(value.contributors, results, value.chunk_digests, strict=True):
            if result_digest(bitmap, result) != expected_digest:
                return None
            await yielder.after(run.grid.chunk_elements)
        return results

    @property
    def slots(self) -> ChunkStore:
        """The chunk store for results that are not saved yet. Creating it may raise StateError."""
        return self._store.chunks.of("results", self._run.whole.encoded_bytes(0))

    def hold_input(self, data: Buffer) -> Buffer:
        """Return a copy of an input that an owner keeps for the voters. A full disk raises StateError."""
        run = self._run
        return self._store.chunks.copy_input(data, run.whole.max_chunk_bytes, input_memory_bytes(run.charter))

    def hold(self, result: bytes) -> Buffer:
        """Return a buffer in which to keep a result until the others of its round have arrived.

        If the state is kept in files and the disk has space, that is a copy in a file, which saves memory.
        """
        with suppress(StateError):
            if self._store.chunks.placement.state == "files":
                return self.slots.copy(result)
        return result

    def roster(self, round_number: int) -> Roster | None:
        """Return the roster of a committed round, or None if its record is not here."""
        decided = self.committed(round_number)
        return None if decided is None else decided.roster

    def committed(self, round_number: int) -> Decided | None:
        """Return the decision of a round, or None if its record is not here. It was verified before it was saved."""
        if self.head_record is not None and self.head_record[0] == round_number:
            return self._decode_cached(self.head_record[1])
        data = self._store.load_record(round_number)
        return None if data is None else self._decode_cached(data)

    def _decode_record(self, data: bytes) -> Decided:
        encoded = wire.decode(data, Record).value
        value = wire.decode(encoded, Value)
        run = self._run.under(stored_rules(self._run, self._store.load_record, value))
        return Decided(data, value_digest(encoded), value, read_roster(value.roster, run, value.base_digest))
