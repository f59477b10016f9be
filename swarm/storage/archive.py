"""Reads results from this peer's disk, by the digest of the value that they belong to."""

from contextlib import suppress

from swarm.chain.records import Decided, Record, Value, kept_rules, value_digest
from swarm.chain.roster import read_roster, result_digest
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.net import wire
from swarm.storage.store import Store
from swarm.vector.bounds import Buffer
from swarm.vector.chunk_store import ChunkStore


class Archive:
    """Results of the last rounds, and of the value that this peer voted for, in the layout of `Store.save_results`."""

    def __init__(self, run: Run, store: Store) -> None:
        self._run = run
        self._store = store

    def result(self, value: Value, digest: bytes, chunk: int) -> bytes | None:
        """The encoded result of one chunk; None if it is missing or has another digest than the value names."""
        run = self._run.of_round(value.round)
        data = self._store.load_result(value.round, digest, chunk * run.encoded_bytes(0), run.encoded_bytes(chunk))
        if data is None or result_digest(value.contributors[chunk], data) != value.chunk_digests[chunk]:
            return None
        return data

    def results(self, value: Value, digest: bytes) -> list[Buffer] | None:
        """All encoded results in grid order, as views of their file; None if one is missing or damaged."""
        run, data = self._run.of_round(value.round), self._store.map_results(value.round, digest)
        if data is None:
            return None
        whole, stride = memoryview(data), run.encoded_bytes(0)
        chunks = range(len(value.chunk_digests))
        found: list[Buffer] = [whole[chunk * stride :][: run.encoded_bytes(chunk)] for chunk in chunks]
        return found if tuple(map(result_digest, value.contributors, found)) == value.chunk_digests else None

    @property
    def slots(self) -> ChunkStore:
        """For the results of rounds that are not saved yet. Raises StateError."""
        return self._store.chunks.of("results", self._run.whole.encoded_bytes(0))

    def hold(self, result: bytes) -> Buffer:
        """A result that waits for the others of its round: in a file, if the state lies there and the disk has room."""
        with suppress(StateError):
            if self._store.chunks.placement.state == "files":
                return self.slots.copy(result)
        return result

    def committed(self, round_number: int) -> Decided | None:
        """The decision of a round, from a record that was verified before it was saved; None if there is no record."""
        data = self._store.load_record(round_number)
        if data is None:
            return None
        encoded = wire.decode(data, Record).value
        value = wire.decode(encoded, Value)
        run = self._run.under(kept_rules(self._run, self._store.load_record, value))
        return Decided(data, value_digest(encoded), value, read_roster(value.roster, run, value.base_digest))
