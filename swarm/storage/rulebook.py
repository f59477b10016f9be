"""Derives a peer's rules for the open round from its log, and chooses the documents that the next record carries.

A record's round runs under the rules that its own documents lead to, as a Raft cluster uses a configuration from the
entry that states it. Requests therefore count only within an attempt whose leader has chosen them, and its followers
take the leader's choice instead of their own. So it does not matter which requests have reached which peer.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from swarm.chain.run import Run
from swarm.charter.epochs import Rules, RulesId, apply_document, digest_of
from swarm.charter.log import apply_in_order, is_applied, is_due
from swarm.compat import unordered_documents
from swarm.errors import CharterError
from swarm.net import wire
from swarm.storage.documents import DocumentStore


@dataclass(frozen=True)
class Choice:
    """The documents that an attempt's record would carry, and the run under the rules that they lead to."""

    run: Run
    documents: tuple[bytes, ...] = ()

    @property
    def rules_id(self) -> RulesId:
        """The id that the attempt's joins and its roster name."""
        return self.run.rules.in_force


@dataclass(frozen=True)
class RoundRules:
    """What the chain and the founders' restarts say about the open round's documents."""

    on_record: Rules
    """The rules after the head's record."""
    round: int
    min_epoch: int = 0
    """The amendments up to this epoch are due, whatever their `from_round`."""
    listed: tuple[str, ...] = ()
    """The digests of the documents with which the record has to begin, because its restart lists them."""


class Rulebook:
    """The rules at one peer. Until it has a head, all of them are the newest rules that it knows."""

    def __init__(self, genesis: Run, document_store: DocumentStore) -> None:
        self.document_store = document_store
        self._genesis = genesis
        self._round: RoundRules | None = None
        self._required = Choice(genesis)
        """The entries of the log that the chain lacks. A record that omitted one would undo a decision."""
        self._upcoming = Choice(genesis)
        self.own_choice = Choice(genesis)
        """The documents that this peer would put into the open round's record."""

    @property
    def run(self) -> Run:
        """The run under the rules in force, which follow from the log alone."""
        return self.upcoming if self._round is None else self._required.run

    @property
    def upcoming(self) -> Run:
        """The run once the due requests are recorded. It decides who is admitted, because a ban must not wait."""
        if self._round is None:
            return self._genesis.under(self.document_store.newest)
        return self._upcoming.run

    @property
    def newest(self) -> Rules:
        """The rules once all requests are recorded, even those that are for a later round."""
        if self._round is None:
            return self.document_store.newest
        return self.document_store.newest_after(self._round.on_record)

    @property
    def has_log(self) -> bool:
        """Whether the run has adopted the ordered log. Otherwise, leaders and followers guess the same documents."""
        return self.document_store.log.rules.has_log

    def update(self, round_rules: RoundRules) -> None:
        """Derive the rules of the open round from the documents that this peer holds now."""
        self._round = round_rules
        store = self.document_store
        on_record = round_rules.on_record
        decided = (*store.with_digests(round_rules.listed), *store.entries_after(on_record))
        self._required = self._extend(Choice(self._genesis.under(on_record)), decided)

        due = [data for data in store.requests if is_due(data, round_rules.round, round_rules.min_epoch)]
        self._upcoming = self._extend(self._required, due)
        if self.has_log:
            self.own_choice = self._upcoming
        else:
            self.own_choice = self._extend(self._required, unordered_documents.choose(self._required.run.rules, due))

    def take(self, documents: Sequence[bytes], heads: Sequence[wire.Sealed] = ()) -> list[bytes]:
        """Take another node's documents, and return the valid new ones."""
        store = self.document_store
        known = set(store.held)
        if self._round is not None:
            # What the founders have listed counts even if it conflicts with a request that came here first.
            _, listed = apply_in_order(self._round.on_record, store.with_digests(self._round.listed, documents))
            store.put_first(listed)
        store.take(documents, heads)
        return [data for data in store.held if data not in known]

    def check_choice(self, documents: Sequence[bytes]) -> Choice:
        """Verify the documents that a leader has chosen for the open round.

        Raises:
            CharterError: One is invalid or not due, or they omit something that has been decided.
        """
        assert self._round is not None, "a peer without a head takes no part in rounds"
        rules = self._round.on_record
        for data in documents:
            rules = apply_document(rules, data)
            is_decided = is_applied(self._required.run.rules, data) or digest_of(data) in self._round.listed
            if not is_decided and not is_due(data, self._round.round, self._round.min_epoch):
                raise CharterError(f"the amendment of epoch {rules.epoch} is for a later round")

        listed = self._round.listed
        if tuple(map(digest_of, documents[: len(listed)])) != listed:
            raise CharterError("the documents that the founders' restart lists are missing")
        if not all(is_applied(rules, data) for data in self._required.documents):
            raise CharterError("a document that an earlier record has carried is missing")
        return Choice(self._genesis.under(rules), tuple(documents))

    def rules_with_requests(self, choice: Choice) -> Rules:
        """Return the rules if this peer's own due requests followed an attempt's documents."""
        return self._extend(choice, self._upcoming.documents).run.rules

    def _extend(self, choice: Choice, documents: Sequence[bytes]) -> Choice:
        rules, applied = apply_in_order(choice.run.rules, documents)
        return Choice(self._genesis.under(rules), (*choice.documents, *applied))
