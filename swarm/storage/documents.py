"""Keeps a node's log of governance documents, its certificate, and the requests that wait for a record.

`swarm.charter.log` explains the log and the requests. Peers, servers, commands and offline tools all get their rules
from a `DocumentStore`. Its log grows in two ways: by verified commit records, and by the certificates of
`swarm.chain.log_heads`. It never shrinks, so neither a rollback nor a server can make a node forget a decision.

Each document is a file in STATE/governance, and a file that somebody puts there is picked up as a request. The file
`log` beside them has their order.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, reduce
from pathlib import Path

from swarm import events
from swarm.chain.log_heads import LogHeads
from swarm.chain.position import carried_documents, stored_documents
from swarm.chain.records import LoadRecord, value_in
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, decode, digest_of
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.log import (
    Accepted,
    AlreadyKnown,
    Equivocation,
    Log,
    Rejected,
    Requests,
    Verdict,
    apply_in_order,
    is_applied,
    is_due,
)
from swarm.compat import unordered_documents
from swarm.compat.lost_decisions import FormerLog, LostDecision, describe_lost
from swarm.errors import CharterError, ProtocolError, StateError
from swarm.net import wire
from swarm.storage.document_files import StoredLog, damaged_log, decode_log, describe_document, file_name, kind_of
from swarm.storage.former_logs import FormerLogs, read_former_logs
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore, Store
from swarm.versioning import serialization

MAX_AT_ONCE = 4_096
"""The maximum number of new documents that are read from one message. The remainder arrives with the next."""
MAX_REFUSED_AT_ONCE = 64
"""After this many invalid documents, the rest of a message is ignored."""
_GUESSED_AT_ONCE = 256
"""In a run without the log, a message is read in parts of this many documents, because guessing an order is slow."""
MAX_REPORTED = 256
"""The maximum number of different refusals that are reported, so that endless nonsense cannot fill a log."""


class DocumentStore:
    """One node's governance documents. Methods that touch the state folder raise StateError if the disk fails."""

    def __init__(
        self, founding_rules: Rules, store: Store | None = None, sink: events.Sink = lambda event: None
    ) -> None:
        """Begin with an empty log. Without a `store`, the documents are only kept in memory."""
        self._founding_rules = founding_rules
        self.log = Log(founding_rules)
        self._requests = Requests.after(self.log)
        self._heads = LogHeads()
        self._store = MemoryStore() if store is None else store
        self._sink = sink
        self._digests: set[str] = set()
        """The digests of `held`."""
        self._followed = founding_rules.in_force
        """The rules of the chain that `follow_records` has read last."""
        self._former_logs = FormerLogs(founding_rules)
        self._reported: set[str] = set()
        """The reasons of the refusals so far. Each is reported once, however often its document arrives."""

        self._saving = asyncio.Lock()
        self._in_files: set[bytes] = set()
        self._saved_log = self._encode_log()

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def requests(self) -> tuple[bytes, ...]:
        """The documents that wait for a record, in the order of their arrival."""
        return self._requests.documents

    @property
    def held(self) -> tuple[bytes, ...]:
        """The entries of the log, followed by the requests."""
        return (*self.log.documents, *self.requests)

    @property
    def heads(self) -> tuple[wire.Sealed, ...]:
        """The signed heads that this node passes on with its documents."""
        return self._heads.signed

    @property
    def certified_length(self) -> int:
        """The length of the log if this node has its certificate, and otherwise 0."""
        return len(self.log.documents) if self._heads.certifies(self.log) else 0

    @property
    def newest(self) -> Rules:
        """The rules once all requests are recorded, even those that are for a later round."""
        return self._requests.newest

    @property
    def lost(self) -> list[LostDecision]:
        """The decisions that a restart has lost, and that are not settled yet."""
        return self._former_logs.lost(self.newest)

    def describe_lost(self, state: Path) -> list[str]:
        """Return a line on each lost decision, which names its file in the state folder `state`."""
        return [describe_lost(lost, self.newest, state / "governance" / file_name(lost.data)) for lost in self.lost]

    def entries_after(self, on_record: Rules) -> tuple[bytes, ...]:
        """Return the entries that a chain with these rules lacks, because it is behind or was rolled back."""
        if on_record.in_force == self.log.rules.in_force:
            return ()
        return tuple(data for data in self.log.documents if not is_applied(on_record, data))

    def newest_after(self, on_record: Rules) -> Rules:
        """Like `newest`, but keep what a chain with these rules knows about the run's last rounds."""
        rules, _ = apply_in_order(on_record, (*self.entries_after(on_record), *self.requests))
        return rules

    def upcoming(self, on_record: Rules, round_number: int) -> tuple[Rules, tuple[bytes, ...]]:
        """Return the rules if a round's record carried all that is due, and those documents in their order."""
        due = [data for data in self.requests if is_due(data, round_number)]
        return apply_in_order(on_record, (*self.entries_after(on_record), *due))

    def listed_by_rollback(self, on_record: Rules) -> tuple[str, ...]:
        """Return the `documents` of a new rollback to a record with these rules.

        They include no request. Rounds continue until the rollback is in force, and might record a conflicting one.
        """
        return tuple(map(digest_of, self.entries_after(on_record))) if self.log.rules.has_log else ()

    def listed_by_recovery(self, on_record: Rules, round_number: int) -> tuple[str, ...]:
        """Return the `documents` of a restart that replaces a lost quorum, and therefore appends the due requests."""
        if not self.log.rules.has_log:
            return ()  # Older peers would refuse the field.
        _, documents = self.upcoming(on_record, round_number)
        return tuple(map(digest_of, documents))

    def omitted_by_restart(self, on_record: Rules, listed: Sequence[str]) -> list[bytes]:
        """Return the entries that could not be recorded again after the documents which a restart lists."""
        entries = self.entries_after(on_record)
        rules, _ = apply_in_order(on_record, (*self.with_digests(listed), *entries))
        return [data for data in entries if not is_applied(rules, data)]

    def can_supply(self, on_record: Rules, listed: Sequence[str]) -> bool:
        """Return whether this node has all that a restart lists, without which nobody could make its first record."""
        _, documents = apply_in_order(on_record, self.with_digests(listed))
        return len(documents) == len(listed)

    def with_digests(self, digests: Sequence[str], offered: Iterable[bytes] = ()) -> list[bytes]:
        """Return the held or offered documents that have these digests, in the order of the digests."""
        found: dict[str, list[bytes]] = {digest: [] for digest in digests}
        for data in (*self.held, *offered) if digests else ():
            with suppress(CharterError, KeyError):
                found[digest_of(data)].append(data)
        return [data for copies in found.values() for data in copies]

    # --- the log ------------------------------------------------------------------------------------------------------

    def follow_records(self, load_record: LoadRecord, on_record: Rules) -> None:
        """Add to the log what a verified chain has carried, given the rules after its last record."""
        if on_record.in_force == self._followed:
            return
        with suppress(ProtocolError):  # A damaged record is fetched again, and the next call then succeeds.
            # Usually only the newest of the records with documents is new, so the others need not be read.
            newest_documents = value_in(load_record(on_record.since) or b"").documents if on_record.since else ()
            continued = self.log.extended(newest_documents)
            if continued.rules.in_force == on_record.in_force:
                self._set_log(continued)
            else:
                self.record(carried_documents(load_record, on_record.since))
            self._followed = on_record.in_force

    def record(self, documents: Sequence[bytes]) -> None:
        """Add the documents of a chain, from its first record on. Entries that only this node has stay behind them."""
        recorded = tuple(documents)
        known = self.log.documents
        if known[: len(recorded)] == recorded:
            return
        if recorded[: len(known)] == known:
            self._set_log(self.log.extended(recorded[len(known) :]))
            return

        # The founders have restarted the run without the voters that knew those entries, or a leader of an older
        # release has recorded them in another order after a rollback.
        earlier = self.log
        self._set_log(Log(self._founding_rules).extended(documents).extended(earlier.documents))
        self._former_logs.keep(FormerLog(documents=earlier.documents), self.log.rules)
        for data in earlier.documents:
            if digest_of(data) not in self.log.digests:
                told = describe_document(decode(data), earlier.rules)
                advice = "was decided, but a restart has continued the run without it. Decide it again if you want it"
                self._refuse(Rejected("refused", f"{told}: this {advice}"))

    def _set_log(self, log: Log) -> None:
        """Adopt a longer log, and drop the requests that it has settled."""
        if log is self.log:
            return
        waiting = [data for data in self.requests if digest_of(data) not in log.digests]
        for data in log.documents:
            self._announce(data, log.rules)
        self.log = log
        self._heads.forget_before(log)

        self._requests = Requests.after(log)
        outvoted = () if log.rules.has_log else unordered_documents.find_outvoted(log.rules, waiting)
        for data in waiting:
            verdict = self._requests.judge(data, self.held)
            if isinstance(verdict, Accepted) or not (log.rules.has_log or data in outvoted):
                self._requests = self._requests.plus(data)
            else:
                told = describe_document(decode(data), log.rules)
                cause = verdict.reason if isinstance(verdict, Rejected) else "another one is on record instead"
                self._refuse(Rejected("refused", f"{told}: this has no effect, because {cause}"))
        self._digests = {digest_of(data) for data in self.held}

    # --- requests -----------------------------------------------------------------------------------------------------

    def take(self, documents: Sequence[bytes], heads: Sequence[wire.Sealed] = ()) -> list[bytes]:
        """Take another node's documents, as entries as far as they are certified, and return the valid new ones."""
        known = set(self.held)
        unknown = [data for data in documents if data not in known][:MAX_AT_ONCE]
        if heads:
            in_log = set(self.log.documents)
            # A head may also be for requests that this node has got from somebody else.
            offered = [data for data in documents if data not in in_log][:MAX_AT_ONCE] or self.requests
            self._set_log(self._heads.longest_certified(self.log, offered, heads))

        if self.log.rules.has_log:
            self._take_in_order(unknown)
        else:
            self._take_in_parts(unknown)
        return [data for data in self.held if data not in known]

    def take_answers(self, answers: Iterable[wire.DocumentsAre]) -> None:
        """Take the documents of several nodes. The longest list comes first, since it probably includes the others."""
        for answer in sorted(answers, key=lambda answer: -len(answer.documents)):
            self.take(answer.documents, answer.heads)

    def _take_in_order(self, documents: Sequence[bytes]) -> None:
        refused = 0
        for data in documents:
            verdict = self._judge(data)
            if isinstance(verdict, Accepted):
                self.hold([data])
            elif not isinstance(verdict, AlreadyKnown):
                self._refuse(verdict)
                refused += 1
            if refused >= MAX_REFUSED_AT_ONCE:
                return

    def _take_in_parts(self, documents: Sequence[bytes]) -> None:
        refused = 0
        for start in range(0, len(documents), _GUESSED_AT_ONCE):
            refused += len(self.take_unordered(documents[start : start + _GUESSED_AT_ONCE]))
            if refused >= MAX_REFUSED_AT_ONCE:
                return

    def take_unordered(self, documents: Sequence[bytes]) -> list[Rejected | Equivocation]:
        """Take documents whose order is unknown, such as files, and return the verdicts on those that are invalid."""
        # One document may become valid only through another, so rejected ones are tried again while any is accepted.
        pending = unordered_documents.guess_order(self.newest, documents)
        while True:
            refusals: dict[bytes, Rejected | Equivocation] = {}
            held_before = self.held
            for data in pending:
                verdict = self._judge(data)
                if isinstance(verdict, Accepted):
                    self._drop_void_copy(data)
                    self.hold([data])
                elif not isinstance(verdict, AlreadyKnown):
                    refusals[data] = verdict
            if self.held == held_before:
                break
            pending = list(refusals)

        for verdict in refusals.values():
            self._refuse(verdict)
        return list(refusals.values())

    def _drop_void_copy(self, data: bytes) -> None:
        """Make room for a lost decision that the members have signed again, and whose old signatures no longer do."""
        digest = digest_of(data)
        if digest in self._digests:
            others = [other for other in self.requests if digest_of(other) != digest]
            self._requests = reduce(Requests.plus, others, Requests.after(self.log))
            self._digests.remove(digest)

    def hold(self, documents: Iterable[bytes]) -> None:
        """Keep documents as requests without judging them."""
        for data in documents:
            if digest_of(data) not in self._digests:
                self._announce(data, self.newest)
                self._requests = self._requests.plus(data)

    def put_first(self, documents: Iterable[bytes]) -> None:
        """Make these documents the first requests, and drop the requests that are not valid after them."""
        first = tuple(data for data in documents if digest_of(data) not in self.log.digests)
        waiting = self.requests
        if waiting[: len(first)] == first:
            return

        self._requests = Requests.after(self.log)
        for data in first:
            self._announce(data, self.newest)
            self._requests = self._requests.plus(data)
        for data in waiting:
            if data not in first and self._is_acceptable(data):
                self._requests = self._requests.plus(data)
        self._digests = {digest_of(data) for data in self.held}

    def drop_amendments_outside(self, rules: Rules) -> None:
        """Drop the requests that are amendments, unless these rules have them too."""
        waiting = self.requests
        self._requests = Requests.after(self.log)
        for data in waiting:
            if is_applied(rules, data) or not isinstance(decode(data), SignedAmendment):
                self._requests = self._requests.plus(data)
        self._digests = {digest_of(data) for data in self.held}

    def _judge(self, data: bytes) -> Verdict:
        verdict = self._requests.judge(data, self.held)
        if self.log.rules.has_log:
            return verdict
        return unordered_documents.revise_verdict(verdict, self.log.rules, self.requests, data)

    def _is_acceptable(self, data: bytes) -> bool:
        return isinstance(self._judge(data), Accepted)

    def _announce(self, data: bytes, rules: Rules) -> None:
        """Report a document, unless it is held already."""
        digest = digest_of(data)
        if digest in self._digests:
            return
        self._digests.add(digest)
        document = decode(data)
        member = document.change.member if isinstance(document, SignedKeyChange) else ""
        told = describe_document(document, rules)
        self._sink(events.DocumentTaken(kind=kind_of(document), digest=digest, told=told, member=member))

    def _refuse(self, verdict: Rejected | Equivocation) -> None:
        """Report a refusal, unless the same one has been reported."""
        if verdict.reason in self._reported or len(self._reported) >= MAX_REPORTED:
            return
        self._reported.add(verdict.reason)
        if isinstance(verdict, Rejected):
            self._sink(events.DocumentRefused(code=verdict.code, reason=verdict.reason))
        else:
            signers = tuple(sorted(verdict.both))
            self._sink(events.MembersEquivocated(epoch=verdict.epoch, signers=signers, reason=verdict.reason))

    # --- the state folder ---------------------------------------------------------------------------------------------

    def load(self) -> None:
        """Read the log, the documents in the stored records, and the requests."""
        stored = self.load_log()
        files = self._store.load_documents()
        if not self._founding_rules.has_log and self._store.load_log() is None and (files or self.log.documents):
            self._restore_former_logs(files)
        self._take_in_order(self.with_digests(stored.requests, files))
        self.scan_folder()

        self._former_logs.dismiss_deleted(stored.former_logs, files, self.newest)
        self._in_files.update(set(files).intersection(self._kept_in_files()))

    def _restore_former_logs(self, files: Sequence[bytes]) -> None:
        """Append what an earlier release had recorded before a rollback, and remember what is no longer valid."""
        former_logs = read_former_logs(self._founding_rules, self._store, files)
        for former in former_logs:
            if not former.is_guessed:
                self._set_log(self.log.extended(former.documents))
        for former in former_logs:
            self._former_logs.keep(former, self.log.rules)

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
        self.take_unordered([data for data in files if data not in former_files or self._is_acceptable(data)])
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
    """Verify a stored log. A command reads the same one several times, and thousands of bans take seconds."""
    return log.extended(documents)


def read_documents(founding_rules: Rules, state: Path) -> DocumentStore:
    """Return the documents in a state folder without changing it, since its peer may be running. Raises StateError."""
    documents = DocumentStore(founding_rules, DiskStore(state, read_only=True))
    if (state / "governance").is_dir():
        documents.load()
    else:
        documents.load_log()
    return documents
