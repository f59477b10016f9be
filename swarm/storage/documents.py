"""Keeps a peer's governance documents (amendments, revocations and key changes), and derives the rules in force.

Each document is a file in STATE/governance, and a file that somebody puts there is picked up in the next round. The
rules in force follow from a verified record together with these documents (`swarm.charter.holdings`). Documents are
kept even after a record has carried them, so that a peer that asks gets all of them, and can verify every one starting
from the charter.

Rules are *on record* once a commit record has carried their documents. An *epoch* is the number of an amendment.
"""

from collections.abc import Sequence

from swarm import events
from swarm.chain.run import Run
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, SignedDocument, decode, digest_of
from swarm.charter.holdings import (
    Accepted,
    Equivocation,
    Rejected,
    describe_quota,
    find_outvoted,
    in_force_for,
    judge,
    keys_over_quota,
    newest_of,
)
from swarm.charter.key_change import SignedKeyChange, describe_key_change
from swarm.charter.wording import describe_revocation
from swarm.storage.store import Store

MAX_AT_ONCE = 4_096
"""The maximum number of documents that are read from one message. The remainder arrives with the next."""
MAX_REPORTED = 256
"""The maximum number of different refusals that are reported, so that endless nonsense cannot fill a log."""
_DIGEST_DIGITS_IN_NAME = 16
# The kinds of document that a member issues alone, as events and file names spell them.
KEY_CHANGE = "key change"
WITHDRAWAL = "withdrawal"


class DocumentStore:
    """One peer's governance documents, each of which was valid when it arrived.

    Methods that touch the state folder raise StateError if the disk fails.
    """

    def __init__(self, store: Store, sink: events.Sink = lambda event: None) -> None:
        self.held: tuple[bytes, ...] = ()
        """The encoded documents, in the order in which they were accepted."""
        self.carried_since = 0
        """The last round whose record carries documents, all of which are in `held`."""
        self._store = store
        self._sink = sink
        self._reported: set[str] = set()
        """The reasons of the refusals so far. Each is reported once, however often its document arrives."""

    def take(self, rules: Rules, documents: Sequence[bytes]) -> list[bytes]:
        """Accept and return the new documents that are valid under the rules on record and the documents held."""
        # One document may become valid only through another, so rejected ones are tried again while any is accepted.
        # Each pending document maps to the code and the reason of its latest rejection.
        pending: dict[bytes, tuple[str, str]] = dict.fromkeys(documents[:MAX_AT_ONCE], ("", ""))
        accepted: list[bytes] = []
        made_progress = True
        while made_progress and pending:
            made_progress = False
            for data in list(pending):
                match judge(rules, self.held, data):
                    case Accepted():
                        del pending[data]
                        self._accept(data, rules)
                        accepted.append(data)
                        made_progress = True
                    case Rejected(code, reason):
                        pending[data] = code, reason
                    case Equivocation(epoch, signers, reason):
                        del pending[data]
                        event = events.MembersEquivocated(epoch=epoch, signers=tuple(sorted(signers)), reason=reason)
                        self._report_once(reason, event)
                    case _:
                        del pending[data]

        if accepted:
            for reason in map(describe_quota, sorted(keys_over_quota(rules, self.held))):
                self._report_once(reason, events.DocumentRefused(code="too_many", reason=reason))
        for code, reason in pending.values():
            self._report_once(reason, events.DocumentRefused(code=code, reason=reason))
        return accepted

    def hold(self, documents: Sequence[bytes]) -> list[bytes]:
        """Accept the documents that a verified record has carried without judging them, and return the new ones."""
        known_digests = {digest_of(data) for data in self.held}
        new_documents = [data for data in documents if digest_of(data) not in known_digests]
        self.held = (*self.held, *new_documents)
        return new_documents

    def drop_outvoted(self, on_record: Rules) -> None:
        """Delete the documents that have lost to one on record. A restarting peer might otherwise follow them."""
        for outvoted in find_outvoted(on_record, self.held):
            self.held = tuple(data for data in self.held if data != outvoted)
            self._store.drop_document(outvoted)
            document = decode(outvoted)
            reason = f"{describe_document(document, on_record)}: another {_kind_of(document)} is on record instead"
            self._report_once(reason, events.DocumentRefused(code="refused", reason=reason))

    def scan_folder(self, rules: Rules) -> list[bytes]:
        """Scan the state folder, and accept and return the new valid documents in it."""
        return self.take(rules, self._store.load_documents())

    async def save(self, documents: Sequence[bytes]) -> None:
        """Write documents into the state folder."""
        for data in documents:
            kind = _kind_of(decode(data)).replace(" ", "-")
            name = f"{kind}-{digest_of(data)[:_DIGEST_DIGITS_IN_NAME]}.json"
            await self._store.save_document(name, data)

    def _accept(self, data: bytes, rules: Rules) -> None:
        self.held = (*self.held, data)
        document = decode(data)
        description = describe_document(document, rules)
        member = document.change.member if isinstance(document, SignedKeyChange) else ""
        self._sink(
            events.DocumentTaken(kind=_kind_of(document), digest=digest_of(data), told=description, member=member)
        )

    def _report_once(self, reason: str, event: events.AnyEvent) -> None:
        if reason not in self._reported and len(self._reported) < MAX_REPORTED:
            self._reported.add(reason)
            self._sink(event)


def describe_document(document: SignedDocument, rules: Rules) -> str:
    """Describe the effect of a document in one line."""
    if isinstance(document, SignedKeyChange):
        return describe_key_change(document.change)
    if isinstance(document, SignedAmendment):
        amendment = document.amendment
        from_round = f" from round {amendment.from_round} on" if amendment.from_round > 1 else ""
        return f"epoch {amendment.epoch}{from_round}: {amendment.reason}"
    return describe_revocation(document.revocation, rules)


def _kind_of(document: SignedDocument) -> str:
    if isinstance(document, SignedKeyChange):
        return KEY_CHANGE
    if isinstance(document, SignedAmendment):
        return "amendment"
    return "revocation" if document.revocation.data is None else WITHDRAWAL


class Rulebook:
    """The rules in force at one peer, and the documents that they come from."""

    def __init__(self, genesis: Run, document_store: DocumentStore) -> None:
        self.document_store = document_store
        self.unrecorded: tuple[bytes, ...] = ()
        """The documents that are in force here, but on no record yet. The next proposed value carries them."""
        self._genesis = genesis
        self._adopted: Run | None = None

    @property
    def run(self) -> Run:
        """The run under the rules in force. Before this peer has a head, these are the newest rules that it holds."""
        if self._adopted is not None:
            return self._adopted
        return self._genesis.under(newest_of(self._genesis.rules, self.document_store.held))

    def adopt(self, on_record: Rules, round_number: int, min_epoch: int = 0) -> bool:
        """Apply the documents that govern a round on top of the rules on record. Return whether the rules changed."""
        previous_run = self._genesis if self._adopted is None else self._adopted
        rules, self.unrecorded = in_force_for(on_record, self.document_store.held, round_number, min_epoch)
        self._adopted = self._genesis.under(rules)
        return rules.in_force != previous_run.rules.in_force
