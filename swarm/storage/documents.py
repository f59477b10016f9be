"""Keeps a node's governance documents in its state folder.

Each document is a file in STATE/governance, and a file that somebody puts there is picked up as a request. The file
`log` beside them has their order. `swarm.storage.log_replica` derives the rules from them.
"""

import asyncio
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

from swarm import events
from swarm.chain.position import stored_documents
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.log import Accepted, Log
from swarm.compat.lost_decisions import FormerLog, LostDecision, describe_lost
from swarm.errors import StateError
from swarm.storage.document_files import StoredLog, damaged_log, decode_log, file_name
from swarm.storage.former_logs import FormerLogs
from swarm.storage.log_replica import LogReplica
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore, Store
from swarm.versioning import serialization


class DocumentStore(LogReplica):
    """A replica that survives a restart. Methods that touch the state folder raise StateError if the disk fails."""

    def __init__(
        self, founding_rules: Rules, store: Store | None = None, sink: events.Sink = lambda event: None
    ) -> None:
        """Begin with an empty log. Without a `store`, the documents are only kept in memory."""
        super().__init__(founding_rules, sink)
        self._store = MemoryStore() if store is None else store
        self._former_logs = FormerLogs(founding_rules)
        self._saving = asyncio.Lock()
        self._in_files: set[bytes] = set()
        self._saved_log = self._encode_log()

    @property
    def lost(self) -> list[LostDecision]:
        """The decisions that a restart has lost, and that are not settled yet."""
        return self._former_logs.lost(self.newest)

    def describe_lost(self, state: Path) -> list[str]:
        """Return a line on each lost decision, which names its file in the state folder `state`."""
        return [describe_lost(lost, self.newest, state / "governance" / file_name(lost.data)) for lost in self.lost]

    def record(self, documents: Sequence[bytes]) -> None:
        """Add the documents of a chain, and remember the log so far if the chain has lost any of its entries."""
        earlier = self.log
        super().record(documents)
        if not earlier.digests <= self.log.digests:
            self._former_logs.keep(FormerLog(documents=earlier.documents), self.log.rules)

    def load(self) -> None:
        """Read the log, the documents in the stored records, and the requests."""
        stored = self.load_log()
        files = self._store.load_documents()
        self._set_log(self._former_logs.restore(self.log, self._store, files))
        self._adopt(*self._requests.plus_valid(self.with_digests(stored.requests, files)))
        self.scan_folder()

        self._former_logs.dismiss_deleted(stored.former_logs, files, self.newest)
        self._in_files.update(set(files).intersection(self._kept_in_files()))

    def _kept_in_files(self) -> tuple[bytes, ...]:
        """Return the documents that have a file. That of a lost one is picked up as soon as it is valid again."""
        return (*self.held, *(lost.data for lost in self.lost))

    def load_log(self) -> StoredLog:
        """Read the log and the stored records, which are all that a folder of an earlier release has."""
        data = self._store.load_log()
        try:
            stored = decode_log(data)
            self.take_stored(stored)
        except StateError as error:
            # A command keeps its log in a cache folder, which its user would not find.
            folder = f"{self._store.folder}: " if isinstance(self._store, DiskStore) else ""
            raise StateError(f"{folder}{error}") from None
        self.record(stored_documents(self._store.load_record))
        self._saved_log = serialization.to_msgpack(stored)
        return stored

    def take_stored(self, stored: StoredLog) -> None:
        """Adopt a log that this machine has saved. Its entries are verified again, but need no certificate."""
        log = _extend_cached(self.log, stored.documents)
        if len(log.documents) < len(stored.documents):
            raise damaged_log("an entry does not verify")
        self._set_log(log)
        self._former_logs.add(stored.former_logs)
        self.take((), stored.heads)

    def scan_folder(self) -> list[bytes]:
        """Take the files in the state folder, and return the valid new ones."""
        known = set(self.held)
        files = [data for data in self._store.load_documents() if data not in known]
        # A lost decision has a report of its own, and its signers have not equivocated.
        former_files = set(self.with_digests(self._former_logs.digests, files))
        still_lost = {data for data in former_files if not isinstance(self._requests.judge(data), Accepted)}
        self.take_unordered([data for data in files if data not in still_lost])
        return [data for data in self.held if data not in known]

    async def save(self) -> None:
        """Bring the state folder up to date."""
        async with self._saving:
            kept = self._kept_in_files()
            for data in kept:
                if data not in self._in_files:
                    await self._store.save_document(file_name(data), data)
                    self._in_files.add(data)
            for data in self._in_files.difference(kept):
                self._store.drop_document(data)
                self._in_files.remove(data)
            await self.save_log()

    async def save_log(self) -> None:
        """Save the log without the requests' files, which is all that a command remembers."""
        encoded = self._encode_log()
        if encoded != self._saved_log:
            await self._store.save_log(encoded)
            self._saved_log = encoded

    def _encode_log(self) -> bytes:
        requests = tuple(map(digest_of, self.requests))
        former_logs = self._former_logs.logs
        stored = StoredLog(documents=self.log.documents, heads=self.heads, requests=requests, former_logs=former_logs)
        return serialization.to_msgpack(stored)


@lru_cache(2)
def _extend_cached(log: Log, documents: tuple[bytes, ...]) -> Log:
    """Verify a stored log. A command reads the same one several times, and each entry's signatures take time."""
    return log.extended(documents)


def read_documents(founding_rules: Rules, state: Path) -> DocumentStore:
    """Return the documents in a state folder without changing it, since its peer may be running. Raises StateError."""
    documents = DocumentStore(founding_rules, DiskStore(state, read_only=True))
    if (state / "governance").is_dir():
        documents.load()
    else:
        documents.load_log()
    return documents
