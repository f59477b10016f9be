"""The ordered log of a run's governance documents, and the requests that wait to enter it.

The *log* is the sequence of amendments, revocations and key changes that commit records have carried. The rules in
force are the founding charter with the log applied in order, and nothing judges an entry again. A rollback does not
shorten the log, because the first record after it carries the undone entries once more.

Until a record carries it, a document is a *request*. Each node keeps its requests in the order of their arrival, and
nodes need not agree on them: the leader of an attempt chooses the ones that its record carries.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from typing import Self

from swarm.charter.amendment import MAX_EPOCH, SignedAmendment
from swarm.charter.epochs import QuotaError, Rules, amendment_signers, apply_document, decode, digest_of
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.revocation import MAX_REVOCATIONS
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_DOCUMENTS = MAX_EPOCH + MAX_REVOCATIONS
MAX_REFUSED_AT_ONCE = 64
"""After this many invalid documents, the rest of a message is ignored."""


def is_applied(rules: Rules, data: bytes) -> bool:
    """Return whether a document is already part of the rules."""
    document = decode(data)
    if isinstance(document, SignedKeyChange):
        return any(signed.change == document.change for signed in rules.revoked.key_changes)
    if isinstance(document, SignedAmendment):
        recorded = rules.of_epoch(document.amendment.epoch)
        return recorded is not None and recorded.digest == digest_of(data)
    return document.revocation in rules.revoked.entries


def is_due(data: bytes, round_number: int, min_epoch: int = 0) -> bool:
    """Return whether the record of a round may carry a request. Only an amendment can name a later round.

    Args:
        min_epoch: The amendments up to this epoch are due in any round, because a restart says so.
    """
    document = decode(data)
    if not isinstance(document, SignedAmendment):
        return True
    return document.amendment.from_round <= round_number or document.amendment.epoch <= min_epoch


def apply_in_order(rules: Rules, documents: Iterable[bytes]) -> tuple[Rules, tuple[bytes, ...]]:
    """Apply each document that is valid at its turn, and return the resulting rules and those documents."""
    applied: list[bytes] = []
    for data in documents:
        with suppress(CharterError):  # It is already in force, or is not valid after the others.
            rules = apply_document(rules, data)
            applied.append(data)
    return rules, tuple(applied)


@dataclass(frozen=True)
class Log:
    """A sequence of documents that begins at the founding charter, and the rules that it leads to."""

    rules: Rules
    documents: tuple[bytes, ...] = ()

    @cached_property
    def digests(self) -> frozenset[str]:
        """The digests of the entries."""
        return frozenset(map(digest_of, self.documents))

    def extended(self, documents: Iterable[bytes]) -> Log:
        """Return the log with those of the documents that are valid at their turn."""
        rules, applied = apply_in_order(self.rules, documents)
        return Log(rules, (*self.documents, *applied)) if applied else self


@dataclass(frozen=True)
class Accepted:
    """The document is valid and new."""

    data: bytes


@dataclass(frozen=True)
class AlreadyKnown:
    """The node already holds the document, or it is already in force."""


@dataclass(frozen=True)
class Rejected:
    """The document is not valid. `code` is stable, whereas `reason` is for people."""

    code: str
    reason: str


@dataclass(frozen=True)
class Equivocation:
    """The document is a valid amendment, but another one has taken its epoch."""

    epoch: int
    both: frozenset[PeerId]
    """The members that have signed both amendments."""
    reason: str


Refusal = Rejected | Equivocation
Verdict = Accepted | AlreadyKnown | Refusal


@dataclass(frozen=True)
class Requests:
    """A log, and the documents that wait at one node to enter it, in the order of their arrival."""

    log: Log
    newest: Rules
    """The rules once all requests are recorded."""
    unscheduled: Rules
    """The same without the amendments that name a later round, since those may wait for a long time."""
    documents: tuple[bytes, ...] = ()
    digests: frozenset[str] = frozenset()

    @classmethod
    def after(cls, log: Log) -> Self:
        """Return an empty list of requests that follows a log."""
        return cls(log, log.rules, log.rules)

    @property
    def held(self) -> tuple[bytes, ...]:
        """The entries of the log, followed by the requests."""
        return (*self.log.documents, *self.documents)

    def plus(self, data: bytes) -> Self:
        """Return the list with one more request, without judging it. It replaces a copy with other signatures."""
        digest = digest_of(data)
        if digest in self.digests:
            return self.replaced_by(other for other in self.documents if digest_of(other) != digest).plus(data)

        newest, _ = apply_in_order(self.newest, [data])
        unscheduled = self.unscheduled
        if is_due(data, round_number=1):
            unscheduled, _ = apply_in_order(unscheduled, [data])
        documents = (*self.documents, data)
        digests = self.digests | {digest}
        return replace(self, newest=newest, unscheduled=unscheduled, documents=documents, digests=digests)

    def replaced_by(self, documents: Iterable[bytes]) -> Self:
        """Return a list of these requests instead, without judging them."""
        return reduce(type(self).plus, documents, self.after(self.log))

    def plus_valid(self, documents: Iterable[bytes], max_refused: int = MAX_DOCUMENTS) -> tuple[Self, list[Refusal]]:
        """Return the list with those of the documents that are valid at their turn, and the verdicts on the others."""
        requests = self
        refusals: list[Refusal] = []
        for data in documents:
            verdict = requests.judge(data)
            if isinstance(verdict, Accepted):
                requests = requests.plus(data)
            elif not isinstance(verdict, AlreadyKnown):
                refusals.append(verdict)
            if len(refusals) >= max_refused:
                break
        return requests, refusals

    def plus_received(self, documents: Sequence[bytes]) -> tuple[Self, list[Refusal]]:
        """Like `plus_valid`, for the documents in another node's message."""
        return self.plus_valid(documents, MAX_REFUSED_AT_ONCE)

    def plus_waiting(self, documents: Sequence[bytes]) -> Self:
        """Return the list with those requests of a shorter log that can still be recorded."""
        requests, _ = self.plus_valid(documents)
        return requests

    def judge(self, data: bytes) -> Verdict:
        """Decide what to do with a document that has just arrived."""
        try:
            document = decode(data)
        except CharterError as error:
            return Rejected("malformed", str(error))
        if is_applied(self.newest, data) or is_applied(self.unscheduled, data):
            return AlreadyKnown()
        if len(self.log.documents) + len(self.documents) >= MAX_DOCUMENTS:
            return Rejected("too_many", f"{MAX_DOCUMENTS} documents are held here, and that is the most")
        if isinstance(document, SignedAmendment):
            return judge_amendment(self.newest, self.held, data)

        try:
            apply_document(self.newest, data)
        except CharterError as error:
            _, valid_until_then = apply_in_order(self.unscheduled, [data])
            if not valid_until_then:
                return Rejected("too_many" if isinstance(error, QuotaError) else "refused", str(error))
        return Accepted(data)


def judge_amendment(newest: Rules, held: Sequence[bytes], data: bytes) -> Verdict:
    """Accept an amendment if it validly follows the newest epoch, and find out who has signed a second one."""
    signed = decode(data)
    assert isinstance(signed, SignedAmendment)
    epoch = signed.amendment.epoch
    previous = newest.of_epoch(epoch - 1) if epoch > 0 else None
    if previous is None:
        return Rejected("gap", f"an amendment of epoch {epoch}, and epoch {newest.epoch} is the newest here")
    try:
        apply_document(previous, data)
    except CharterError as error:
        return Rejected("refused", str(error))

    first = newest.of_epoch(epoch)
    if first is None:
        return Accepted(data)

    signed_both = amendment_signers(signed, previous.member_keys)
    for known in held:
        document = decode(known)
        if isinstance(document, SignedAmendment) and digest_of(known) == first.digest:
            signed_both &= amendment_signers(document, previous.member_keys)
    reason = f"a second amendment of epoch {epoch} ({digest_of(data)[:16]}): the first one ({first.digest[:16]}) stands"
    return Equivocation(epoch, signed_both, reason)
