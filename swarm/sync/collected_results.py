"""Collects the results of missed rounds, for a peer that is catching up (`catchup.py`).

A round's *results* are the encoded means of its chunks, from which any peer can repeat the round's outer step. They
come from this peer's own disk if it has voted on the round, and otherwise from other peers (`results.py`).
"""

import asyncio
from collections.abc import Callable, Sequence

from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive, StoredChain
from swarm.sync.results import fetch_results
from swarm.vector.grid import Buffer


class CollectedResults:
    """The results that have arrived, but that no outer step has used yet. `sources` returns the peers to ask."""

    def __init__(
        self, run: Run, store: Store, records: StoredChain, caller: Caller, sources: Callable[[], Sequence[PeerId]]
    ) -> None:
        self._run = run
        self._store = store
        self._records = records
        self._caller = caller
        self._sources = sources
        self._by_record: dict[bytes, dict[int, Buffer]] = {}
        """The results by the digest of their round's record, and then by chunk."""
        self.received_bytes = 0

    @property
    def round_count(self) -> int:
        """The number of rounds whose results are here, completely or in part."""
        return len(self._by_record)

    async def collect(self, round_number: int, chunks: Sequence[int] | None = None) -> bool:
        """Collect the results of a round, or of some of its chunks, and return whether all of them are here."""
        value, digest = self._records.value(round_number)
        results = self._by_record.setdefault(digest, {})
        if value.keeps_base:  # A round that left the base unchanged has no results.
            return True

        archive = Archive(self._run, self._store)
        wanted = range(len(value.chunk_digests)) if chunks is None else chunks
        for chunk in wanted:
            if chunk in results:
                continue
            saved = archive.result(value, digest, chunk)
            if saved is not None:
                results[chunk] = archive.hold(saved)
                await asyncio.sleep(0)

        while True:
            missing = [chunk for chunk in wanted if chunk not in results]
            if not missing:
                return True
            sources = self._sources()
            fetched = await fetch_results(self._run, self._caller, sources, value, digest, missing, hold=archive.hold)
            if not fetched:
                return False
            self.received_bytes += sum(map(len, fetched.values()))
            results |= fetched

    def pop(self, record_digest: bytes) -> dict[int, Buffer]:
        """Remove and return the results of one round, by chunk."""
        return self._by_record.pop(record_digest)

    def clear(self) -> None:
        self._by_record.clear()
