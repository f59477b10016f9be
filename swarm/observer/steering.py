"""Delivers amendments and revocations from outside a run, and waits for the record that carries them.

The first voter gets a document before all other peers. Of two conflicting commands, the later one mostly stops there.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from swarm.chain.held_out import Curve, curve_at
from swarm.chain.position import ChainPosition, walk_stored_chain
from swarm.chain.restarts import next_term
from swarm.chain.voter_set import sample_peers
from swarm.charter import epochs
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.holdings import in_force_now, newest_of
from swarm.clock import monotonic_s
from swarm.errors import CharterError, NetworkError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.observer.entrance import Entrance
from swarm.observer.recovery import Recovery, RecoveryPlan
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.round.due import poll_s
from swarm.round.handover import handover_limit_s
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.name_registry import NameVerifier
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord

RECENT_RECORDS = 300
"""Peers of so many records can be named, even if they are off now: a day of a large run."""
_MAX_ASKED, _MAX_VOTERS = 8, 64
_STEPS_WAIT_S = 600.0
"""For a round whose length the charter does not say."""
_PLANS = 3
"""Tries at a restart. Banned voters may commit a record just then."""


class ConflictError(CharterError):
    """Another amendment has taken this one's epoch."""

    def __init__(self, epoch: int, winner: str) -> None:
        super().__init__(
            f"another amendment has won epoch {epoch} ({winner}), and this one counts nowhere: "
            "if you still want it, type the first command again"
        )


@dataclass(frozen=True)
class NoQuorum:
    """The voters that the documents leave in the run cannot carry them. A restart must name others."""

    excluded: tuple[PeerId, ...]


class Steering:
    """Call `look` first. Then make documents that follow `rules`, `deliver` them, and wait until they are `carried`."""

    def __init__(self, entrance: Entrance, say: Callable[[str], None]) -> None:
        """`say` gets the current work."""
        self._entrance = entrance
        self._genesis = entrance.run.genesis
        self._announced = entrance.known
        self._say = say
        self._chain = VisitorChain(self._genesis, entrance.caller, self._say_of_chain, entrance.records)
        self._document_store = DocumentStore(MemoryStore())
        self._delivered: tuple[bytes, ...] = ()

    @property
    def end(self) -> ChainPosition:
        """The newest verified record."""
        return self._chain.end

    @property
    def rules(self) -> Rules:
        """The rules once all documents that peers hold are on record."""
        return newest_of(self.end.rules, self._document_store.held)

    @property
    def awaits_amendment(self) -> bool:
        """Whether an amendment waits for a later round. No newer one can count before it."""
        return in_force_now(self.end.rules, self._document_store.held, self.end.round + 1).epoch < self.rules.epoch

    @property
    def next_term(self) -> int:
        return next_term(self._genesis, self._chain.voters.term)

    async def look(self) -> None:
        """Finds the newest record and the documents that wait for one. Raises NetworkError if no node answers."""
        await self._follow()
        if not self._chain.donors:
            raise NetworkError("no node of the run answers this key's visit: try again, or give another invite")
        await self._follow()  # the last record names the voters
        for peer in self._in_order()[:_MAX_ASKED]:
            self._document_store.take(self.end.rules, await self._entrance.documents_of(peer))

    async def peers(self) -> dict[PeerId, str]:
        """The peers that are online or in a recent record, each with its member's name."""
        self._say("reading the recent records")
        first = self._chain.position(max(0, self.end.round - RECENT_RECORDS))
        recent = walk_stored_chain(self._genesis, self._chain.record, first)
        found = {
            participant.peer: participant.member for _, decided in recent for participant in decided.roster.participants
        }
        return found | {peer: self._entrance.member(peer) for peer in self._announced}

    async def names(self) -> tuple[dict[PeerId, str], bool]:
        """The names on the run's page, and whether all their keepers have answered."""
        books = (await self._entrance.names(self._chain, {})).values()
        stated = NameVerifier(self._genesis.id).newest(sealed for book in books if book for sealed in book.names)
        return {peer: each.name for peer, each in stated.items()}, all(books)

    def tokens(self) -> int:
        """The tokens on record."""
        self._say("counting the tokens on record")
        return TokensOnRecord(self._genesis.charter, self._chain.record).at(self.end.round, self.end.digest)

    def curve(self) -> Curve:
        """The held-out loss on record, from a sample of the records in a long run."""
        self._say("reading the held-out losses on record")
        return curve_at(Archive(self._genesis, self._chain.stored.store).roster, self.end.round, RECENT_RECORDS)

    def check(self, amendment: SignedAmendment) -> None:
        """Raises ConflictError if the amendment does not follow the epochs that are known by now."""
        self._check(self.rules, epochs.encode(amendment))

    async def deliver(self, documents: Sequence[bytes]) -> None:
        """Hands documents with all their signatures to the voters, and to the peers that they shut out.

        Raises:
            ConflictError: the first voter holds another amendment of the epoch.
            CharterError: a document is not valid, or no node takes it.
        """
        self._say("handing the document to the peers")
        rules = self.rules
        for data in documents:
            self._check(rules, data)
            rules = rules if _has(rules, data) else epochs.apply_document(rules, data)
        shut_out, push = self._shut_out(rules), wire.PushDocuments(tuple(documents))
        staying = [peer for peer in self._in_order() if peer not in shut_out]
        for peer in staying[:_MAX_ASKED]:
            await self._entrance.ask(peer, push, wire.Missing)  # the peer closes the stream once it has read
            theirs = DocumentStore(MemoryStore())
            there = newest_of(self.end.rules, theirs.take(self.end.rules, await self._entrance.documents_of(peer)))
            for data in documents:
                self._check(there, data)
            if all(_has(there, data) for data in documents):
                break
        else:
            raise CharterError("no node that stays in the run has taken the document: nothing is known to have changed")
        self._delivered = tuple(documents)
        self._document_store.take(self.end.rules, documents)
        others = sorted({*staying, *sample_peers(sorted(shut_out), _MAX_VOTERS, "")})
        await self._entrance.dial(others)
        await asyncio.gather(*(self._entrance.ask(peer, push, wire.Missing) for peer in others))

    async def wait_until_committed(self) -> ChainPosition | NoQuorum:
        """Waits for the record with the delivered documents, and returns the newest point of the chain.

        Raises:
            ConflictError: a record carries another amendment of the epoch.
            NetworkError: no record comes in time.
        """
        run = self._genesis.under(self.end.rules)
        wait_s = 2 * (handover_limit_s(run) + run.vector_s) + (
            0 if run.charter.training.round_seconds else _STEPS_WAIT_S
        )
        until_s = monotonic_s() + wait_s
        while True:
            await self._follow()
            for data in self._delivered:
                self._check(self.end.rules, data)
            if all(_has(self.end.rules, data) for data in self._delivered):
                return self.end
            if self.end.round >= self.end.rules.last_round > 0:
                raise StateError(f"the run has finished with round {self.end.round}, before a record carried this")
            voters, is_late = self._chain.voters, monotonic_s() > until_s
            lost = voters.voters & self._shut_out(self.rules)
            there = (voters.voters - lost) & {*self._chain.donors, *self._announced}
            if lost and (is_late or not (voters.decides(there, there) and there & voters.eligible_leaders)):
                return NoQuorum(tuple(sorted(lost)))
            if is_late:
                raise NetworkError(
                    f"peers hold the document, and no record has carried it within {wait_s:,.0f} s: it counts as "
                    "soon as rounds go on. If most voters are lost for good, `tapestry run recover` replaces them"
                )
            self._say(f"waiting for a record after round {self.end.round}; the document stays if you press Ctrl+C")
            await asyncio.sleep(poll_s(run))

    async def plan_restart(self) -> tuple[Recovery, RecoveryPlan]:
        """A restart without the peers that the delivered documents shut out. Raises as `Recovery.plan`."""
        entrance = replace(self._entrance, run=self._genesis.under(self.rules))
        recovery = Recovery(entrance, self._say, without=self._shut_out(self.rules))
        for _ in range(_PLANS - 1):
            with suppress(StateError):
                return recovery, await recovery.plan(anyway=True)
        return recovery, await recovery.plan(anyway=True)

    def _say_of_chain(self, text: str) -> None:
        if not self._delivered:  # later looks are short, and the wait has its own line
            self._say(text)

    def _check(self, rules: Rules, data: bytes) -> None:
        document = epochs.decode(data)
        if not isinstance(document, SignedAmendment):
            return
        epoch = document.amendment.epoch
        for number, digest in ((epoch - 1, document.amendment.previous), (epoch, epochs.digest_of(data))):
            if (there := rules.of_epoch(number)) is not None and there.digest != digest:
                raise ConflictError(number, f"digest {there.digest[:16]}")

    def _shut_out(self, rules: Rules) -> frozenset[PeerId]:
        """The voters and online peers that these rules do not admit."""
        shown = {peer: passports.decode(entry.passport) for peer, entry in self._announced.items()}
        verdicts = {peer: rules.admit(signed, peer, signed.payload.not_before) for peer, signed in shown.items()}
        refused = {peer for peer, verdict in verdicts.items() if not isinstance(verdict, Admitted)}
        return self.end.voter_set.withdrawn(rules).difference(shown) | refused

    def _in_order(self) -> list[PeerId]:
        """The nodes that answer, in the same order for every command: voters that lead come first."""
        leading, donors = self._chain.voters.eligible_leaders, self._chain.donors
        return sorted(donors, key=lambda peer: (donors[peer].phase == BOOTSTRAP, peer not in leading, peer))

    async def _follow(self) -> None:
        dialable = sorted(peer for peer, entry in self._announced.items() if entry.dialable)
        asked = {
            *sample_peers(sorted(self._chain.voters.voters), _MAX_VOTERS, ""),
            *sample_peers(dialable, _MAX_ASKED, ""),
        }
        peers = sorted((asked | {*self._entrance.seeds}) - (self._shut_out(self.rules) if self._delivered else set()))
        await self._entrance.follow(self._chain, peers)


def _has(rules: Rules, data: bytes) -> bool:
    document = epochs.decode(data)
    if not isinstance(document, SignedAmendment):
        return document.revocation in rules.revoked.entries
    there = rules.of_epoch(document.amendment.epoch)
    return there is not None and there.digest == epochs.digest_of(data)
