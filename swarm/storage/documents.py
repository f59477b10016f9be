"""Keeps a peer's governance documents (amendments and revocations) on disk, and the rules that they put in force.

    STATE/governance/*      one document per file; the peer takes a file that is put there at its next round

The rules in force follow from a verified record and these documents (`swarm.charter.holdings`). Documents stay after
records have carried them. So a peer that asks gets all of them, and every one verifies from the charter.
"""

from collections.abc import Sequence

from swarm import events
from swarm.chain.run import Run
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, SignedDocument, decode, digest_of
from swarm.charter.holdings import Equivocation, Rejected, Taken, find_outvoted, in_force_for, judge, newest_of
from swarm.charter.revocation import describe_scope
from swarm.storage.store import Store

MAX_AT_ONCE = 4_096
"""Documents of one message that are read; the rest comes with the next."""
MAX_TOLD = 256
"""Different causes of refusal that are reported, so that endless nonsense fills no log."""
_NAME_HEX = 16


class DocumentStore:
    """One peer's documents, each valid when it came."""

    def __init__(self, store: Store, sink: events.Sink = lambda event: None) -> None:
        self.held: tuple[bytes, ...] = ()
        self.carried_since = 0
        """The last round whose record has documents, all of which are held here."""
        self._store = store
        self._sink = sink
        self._told: set[str] = set()
        """Refusals that were reported. Each is reported once, however often its document comes."""

    def take(self, rules: Rules, documents: Sequence[bytes]) -> list[bytes]:
        """Keeps and returns the new documents that are valid under the rules on record and the held documents."""
        waiting: dict[bytes, tuple[str, str]] = dict.fromkeys(documents[:MAX_AT_ONCE], ("", ""))
        taken: list[bytes] = []
        is_moving = True
        while is_moving and waiting:
            is_moving = False
            for data in list(waiting):
                match judge(rules, self.held, data):
                    case Taken():
                        self.held = (*self.held, data)
                        taken.append(data)
                        del waiting[data]
                        is_moving = True
                        document = decode(data)
                        told = describe_document(document)
                        self._sink(events.DocumentTaken(kind=_kind_of(document), digest=digest_of(data), told=told))
                    case Rejected(code, reason):
                        waiting[data] = code, reason
                    case Equivocation(epoch, both, reason):
                        del waiting[data]
                        self._say_once(
                            reason, events.MembersEquivocated(epoch=epoch, signers=tuple(sorted(both)), reason=reason)
                        )
                    case _:
                        del waiting[data]
        for code, reason in waiting.values():
            self._say_once(reason, events.DocumentRefused(code=code, reason=reason))
        return taken

    def hold(self, documents: Sequence[bytes]) -> list[bytes]:
        """Keeps documents that a verified record has carried; returns the new ones."""
        known = {digest_of(data) for data in self.held}
        new = [data for data in documents if digest_of(data) not in known]
        self.held = (*self.held, *new)
        return new

    def drop_outvoted(self, on_record: Rules) -> None:
        """Forgets amendments that have lost to one on record: a start, which knows no record yet, might follow them.

        Raises:
            StateError: the disk refuses.
        """
        for data in find_outvoted(on_record, self.held):
            self.held = tuple(each for each in self.held if each != data)
            self._store.drop_document(data)
            reason = f"{describe_document(decode(data))}: another amendment is on record instead"
            self._say_once(reason, events.DocumentRefused(code="refused", reason=reason))

    def look(self, rules: Rules) -> list[bytes]:
        """Takes new documents from the state folder. Raises StateError if it cannot be read."""
        return self.take(rules, self._store.load_documents())

    async def save(self, documents: Sequence[bytes]) -> None:
        """Writes documents into the state folder. Raises StateError."""
        for data in documents:
            await self._store.save_document(f"{_kind_of(decode(data))}-{digest_of(data)[:_NAME_HEX]}.json", data)

    def _say_once(self, reason: str, event: events.AnyEvent) -> None:
        if reason not in self._told and len(self._told) < MAX_TOLD:
            self._told.add(reason)
            self._sink(event)


def describe_document(document: SignedDocument) -> str:
    """The effect of a document, in a sentence."""
    if isinstance(document, SignedAmendment):
        amendment = document.amendment
        later = f" from round {amendment.from_round} on" if amendment.from_round > 1 else ""
        return f"epoch {amendment.epoch}{later}: {amendment.reason}"
    return f"{describe_scope(document.revocation)} withdrawn: {document.revocation.reason}"


def _kind_of(document: SignedDocument) -> str:
    return "amendment" if isinstance(document, SignedAmendment) else "revocation"


class Rulebook:
    """The rules in force at one peer, and the documents that they come from."""

    def __init__(self, genesis: Run, document_store: DocumentStore) -> None:
        self.document_store = document_store
        """Amendments and revocations."""
        self.unrecorded: tuple[bytes, ...] = ()
        """Documents that are in force here and on no record yet. The next value carries them."""
        self._genesis = genesis
        self._adopted: Run | None = None

    @property
    def run(self) -> Run:
        """The run under the rules in force. Before this peer has a head, these are the newest that it holds."""
        return self._adopted or self._genesis.under(newest_of(self._genesis.rules, self.document_store.held))

    def adopt(self, on_record: Rules, round_number: int, least_epoch: int = 0) -> bool:
        """Puts held documents in force that govern the open round, on top of the rules on record.

        Returns whether the rules have changed.
        """
        before = (self._adopted or self._genesis).rules.in_force
        rules, self.unrecorded = in_force_for(on_record, self.document_store.held, round_number, least_epoch)
        self._adopted = self._genesis.under(rules)
        return rules.in_force != before
