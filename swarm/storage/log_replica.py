"""Keeps a node's copy of the log of governance documents, its certificate, and the requests that wait for a record.

`swarm.charter.log` explains the log and the requests. Peers, servers, commands and offline tools all get their rules
from a `LogReplica`. Its log grows in two ways: by verified commit records, and by the certificates of
`swarm.chain.log_heads`. It never shrinks, so neither a rollback nor a server can make a node forget a decision.
"""

from collections.abc import Container, Iterable, Sequence
from contextlib import suppress

from swarm import events
from swarm.chain.log_heads import LogHeads
from swarm.chain.position import carried_documents
from swarm.chain.records import LoadRecord, value_in
from swarm.charter.epochs import Rules, decode, digest_of
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.log import Log, Refusal, Rejected, Requests, apply_in_order, is_applied, is_due
from swarm.compat.unordered_documents import plus_unordered, requests_after
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.storage.document_files import describe_document, kind_of

MAX_AT_ONCE = 4_096
"""The maximum number of new documents that are read from one message. The remainder arrives with the next."""
MAX_REPORTED = 256
"""The maximum number of different refusals that are reported, so that endless nonsense cannot fill a log."""


class LogReplica:
    """One node's governance documents, in memory."""

    def __init__(self, founding_rules: Rules, sink: events.Sink = lambda event: None) -> None:
        self._founding_rules = founding_rules
        self._requests = requests_after(Log(founding_rules))
        self._heads = LogHeads()
        self._sink = sink
        self._followed = founding_rules.in_force
        """The rules of the chain that `follow_records` has read last."""
        self._reported: set[str] = set()
        """The reasons of the refusals so far. Each is reported once, however often its document arrives."""

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def log(self) -> Log:
        """The documents that are decided, and the rules in force."""
        return self._requests.log

    @property
    def requests(self) -> tuple[bytes, ...]:
        """The documents that wait for a record, in the order of their arrival."""
        return self._requests.documents

    @property
    def held(self) -> tuple[bytes, ...]:
        """The entries of the log, followed by the requests."""
        return self._requests.held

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
        earlier = self.log
        if earlier.documents[: len(recorded)] == recorded:
            return
        if recorded[: len(earlier.documents)] == earlier.documents:
            self._set_log(earlier.extended(recorded[len(earlier.documents) :]))
            return

        # The founders have restarted the run without the voters that knew those entries, or a leader of an older
        # release has recorded them in another order after a rollback.
        self._set_log(Log(self._founding_rules).extended(documents).extended(earlier.documents))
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
        self._heads.forget_before(log)
        self._adopt(requests_after(log).plus_waiting(waiting))

        for data in waiting:
            if digest_of(data) not in self._requests.digests:
                verdict = self._requests.judge(data)
                cause = verdict.reason if isinstance(verdict, Rejected) else "another one is on record instead"
                told = describe_document(decode(data), log.rules)
                self._refuse(Rejected("refused", f"{told}: this has no effect, because {cause}"))

    # --- requests -----------------------------------------------------------------------------------------------------

    def take(self, documents: Sequence[bytes], heads: Sequence[wire.Sealed] = ()) -> list[bytes]:
        """Take another node's documents, as entries as far as they are certified, and return the valid new ones."""
        known = set(self.held)
        if heads:
            in_log = set(self.log.documents)
            # A head may also be for requests that this node has got from somebody else.
            offered = [data for data in documents if data not in in_log][:MAX_AT_ONCE] or self.requests
            self._set_log(self._heads.longest_certified(self.log, offered, heads))

        unknown = [data for data in documents if data not in known][:MAX_AT_ONCE]
        self._adopt(*self._requests.plus_received(unknown))
        return [data for data in self.held if data not in known]

    def take_answers(self, answers: Iterable[wire.DocumentsAre]) -> None:
        """Take the documents of several nodes. The longest list comes first, since it probably includes the others."""
        for answer in sorted(answers, key=lambda answer: -len(answer.documents)):
            self.take(answer.documents, answer.heads)

    def take_unordered(self, documents: Sequence[bytes]) -> list[Refusal]:
        """Take documents whose order is unknown, such as files, and return the verdicts on those that are invalid."""
        requests, refusals = plus_unordered(self._requests, documents)
        self._adopt(requests, refusals)
        return refusals

    def put_first(self, documents: Iterable[bytes]) -> None:
        """Make these documents the first requests, and drop the requests that are not valid after them."""
        first = tuple(data for data in documents if digest_of(data) not in self.log.digests)
        if self.requests[: len(first)] != first:
            others = [data for data in self.requests if data not in first]
            self._adopt(self._requests.replaced_by(first).plus_waiting(others))

    def drop(self, documents: Container[bytes]) -> None:
        """Forget these requests."""
        self._adopt(self._requests.replaced_by(data for data in self.requests if data not in documents))

    def _adopt(self, requests: Requests, refusals: Iterable[Refusal] = ()) -> None:
        """Hold this log and these requests from now on, and report the new documents and the refused ones."""
        before = self._requests
        self._requests = requests
        for data in () if requests is before else requests.held:
            digest = digest_of(data)
            if digest not in before.digests and digest not in before.log.digests:
                document = decode(data)
                member = document.change.member if isinstance(document, SignedKeyChange) else ""
                told = describe_document(document, requests.newest)
                self._sink(events.DocumentTaken(kind=kind_of(document), digest=digest, told=told, member=member))
        for refusal in refusals:
            self._refuse(refusal)

    def _refuse(self, refusal: Refusal) -> None:
        """Report a refusal, unless the same one has been reported."""
        if refusal.reason in self._reported or len(self._reported) >= MAX_REPORTED:
            return
        self._reported.add(refusal.reason)
        if isinstance(refusal, Rejected):
            self._sink(events.DocumentRefused(code=refusal.code, reason=refusal.reason))
        else:
            signers = tuple(sorted(refusal.both))
            self._sink(events.MembersEquivocated(epoch=refusal.epoch, signers=signers, reason=refusal.reason))
