"""Delivers amendments and revocations from outside a run, and waits for the record that carries them.

The first voter gets a document before all other peers. Of two conflicting commands, the later one mostly stops there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from swarm.chain.electorate import Electorate, few_of
from swarm.chain.position import ChainPosition
from swarm.chain.restarts import ballot_term, named_by
from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.holdings import newest_of
from swarm.clock import monotonic_s
from swarm.errors import CharterError, NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.observer.model_download import BOOTSTRAP, ModelDownload
from swarm.observer.recovery import Plan, Recovery
from swarm.round.handover import limit_s
from swarm.round.timer import poll_s
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store
from swarm.storage.tokens import TokensOnRecord
from swarm.sync.records import fetch_records

RECENT_RECORDS = 300
"""Peers of so many records can be named, even if they are off now: a day of a large run."""
_MOST_ASKED, _MOST_VOTERS = 8, 64
_ASK_LIMIT_S = 10.0
_UNCLOCKED_WAIT_S = 600.0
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

    shut_out: tuple[PeerId, ...]


class Steering:
    """Call `look` first. Then make documents that follow `rules`, `deliver` them, and wait until they are `carried`."""

    def __init__(
        self,
        run: Run,
        caller: Caller,
        seeds: Collection[PeerId],
        announced: Mapping[PeerId, wire.Announcement],
        dial: Callable[[Collection[PeerId]], Awaitable[None]],
        say: Callable[[str], None],
        records: Store | None = None,
    ) -> None:
        """`dial` connects to peers, `say` gets the current work, and `records` keeps the chain."""
        self._genesis = run.genesis
        self._caller = caller
        self._seeds = seeds
        self._announced = announced
        self._dial = dial
        self._say = say
        self._records = records
        self._chain = ModelDownload(run.genesis, caller, self._say_of_chain, records)
        self._shelf = DocumentStore(MemoryStore(), lambda event: None)
        self._delivered: tuple[bytes, ...] = ()

    @property
    def end(self) -> ChainPosition:
        """The newest verified record."""
        return self._chain.end

    @property
    def rules(self) -> Rules:
        """The rules once all documents that peers hold are on record."""
        return newest_of(self.end.rules, self._shelf.held)

    async def look(self) -> None:
        """Finds the newest record and the documents that wait for one. Raises NetworkError if no node answers."""
        await self._follow()
        if not self._chain.donors:
            raise NetworkError("no node of the run answers this key's visit: try again, or give another invite")
        await self._follow()  # the last record names the voters
        for peer in self._in_order()[:_MOST_ASKED]:
            self._shelf.take(self.end.rules, await self._documents_of(peer))

    async def peers(self) -> dict[PeerId, str]:
        """The peers that are online or in a recent record, each with its member's name."""
        self._say("reading the recent records")
        first, donors = self._chain.mark(max(0, self.end.round - RECENT_RECORDS)), self._chain.donors
        donor = max(donors, key=lambda peer: (self._chain.has(donors[peer]), donors[peer].head))
        records, _ = await fetch_records(self._genesis, self._caller, donor, first)
        found = {seat.peer: seat.member for decided in records for seat in decided.roster.seats}
        return found | {peer: passports.decode(one.passport).payload.member for peer, one in self._announced.items()}

    def tokens(self) -> int:
        """The tokens on record."""
        self._say("counting the tokens on record")
        return TokensOnRecord(self._genesis.charter, self._chain.record).at(self.end.round, self.end.digest)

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
            rules = rules if _has(rules, data) else epochs.plus(rules, data)
        shut_out, push = self._shut_out(rules), wire.PushDocuments(tuple(documents))
        staying = [peer for peer in self._in_order() if peer not in shut_out]
        for peer in staying[:_MOST_ASKED]:
            await self._push(peer, push)
            theirs = DocumentStore(MemoryStore(), lambda event: None)
            there = newest_of(self.end.rules, theirs.take(self.end.rules, await self._documents_of(peer)))
            for data in documents:
                self._check(there, data)
            if all(_has(there, data) for data in documents):
                break
        else:
            raise CharterError("no node that stays in the run has taken the document: nothing is known to have changed")
        self._delivered = tuple(documents)
        self._shelf.take(self.end.rules, documents)
        others = sorted({*staying, *few_of(sorted(shut_out), _MOST_VOTERS, "")})
        await self._dial(others)
        await asyncio.gather(*(self._push(peer, push) for peer in others))

    async def carried(self) -> ChainPosition | NoQuorum:
        """Waits for the record with the delivered documents, and returns the newest point of the chain.

        Raises:
            ConflictError: a record carries another amendment of the epoch.
            NetworkError: no record comes in time.
        """
        run = self._genesis.under(self.end.rules)
        wait_s = 2 * (limit_s(run) + run.vector_s) + (0 if run.charter.is_clocked else _UNCLOCKED_WAIT_S)
        until_s = monotonic_s() + wait_s
        while True:
            await self._follow()
            for data in self._delivered:
                self._check(self.end.rules, data)
            if all(_has(self.end.rules, data) for data in self._delivered):
                return self.end
            if self.end.round >= self.end.rules.last_round > 0:
                raise StateError(f"the run has finished with round {self.end.round}, before a record carried this")
            voters, is_late = self._voters(), monotonic_s() > until_s
            lost = voters.voters & self._shut_out(self.rules)
            there = (voters.voters - lost) & {*self._chain.donors, *self._announced}
            if lost and (is_late or not (voters.decides(there, there) and there & voters.leading)):
                return NoQuorum(tuple(sorted(lost)))
            if is_late:
                raise NetworkError(
                    f"peers hold the document, and no record has carried it within {wait_s:,.0f} s: it counts as "
                    "soon as rounds go on. If most voters are lost for good, `tapestry run recover` replaces them"
                )
            self._say(f"waiting for a record after round {self.end.round}; the document stays if you press Ctrl+C")
            await asyncio.sleep(poll_s(run))

    async def plan_restart(self) -> tuple[Recovery, Plan]:
        """A restart without the peers that the delivered documents shut out. Raises as `Recovery.plan`."""
        shut_out = self._shut_out(self.rules)
        staying = {peer: entry for peer, entry in self._announced.items() if peer not in shut_out}
        recovery = Recovery(
            self._genesis.under(self.rules), self._caller, staying, self._dial, self._say, self._records
        )
        seeds = [peer for peer in self._seeds if peer not in shut_out]
        for _ in range(_PLANS - 1):
            with suppress(StateError):
                return recovery, await recovery.plan(seeds, anyway=True)
        return recovery, await recovery.plan(seeds, anyway=True)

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
        return self.end.electorate.withdrawn(rules).difference(shown) | refused

    def _voters(self) -> Electorate:
        restart, voters = self._chain.restart, self.end.electorate
        is_new = restart is not None and ballot_term(self._genesis, restart) > voters.term
        return named_by(self._genesis, restart) if restart is not None and is_new else voters

    def _in_order(self) -> list[PeerId]:
        """The nodes that answer, in the same order for every command: voters that lead come first."""
        leading, donors = self._voters().leading, self._chain.donors
        return sorted(donors, key=lambda peer: (donors[peer].phase == BOOTSTRAP, peer not in leading, peer))

    async def _follow(self) -> None:
        dialable = sorted(peer for peer, entry in self._announced.items() if entry.dialable)
        asked = {*few_of(sorted(self._voters().voters), _MOST_VOTERS, ""), *few_of(dialable, _MOST_ASKED, "")}
        peers = sorted((asked | {*self._seeds}) - (self._shut_out(self.rules) if self._delivered else set()))
        await self._dial(peers)
        await self._chain.look(peers, 0)
        await self._chain.follow()

    async def _documents_of(self, peer: PeerId) -> tuple[bytes, ...]:
        with suppress(StreamLostError, ProtocolError):
            ask = self._caller.ask(peer, wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
            return (await ask).documents
        return ()

    async def _push(self, peer: PeerId, request: wire.PushDocuments) -> None:
        with suppress(StreamLostError, ProtocolError):  # the peer closes the stream once it has read
            await self._caller.ask(peer, request, wire.Missing, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)


def _has(rules: Rules, data: bytes) -> bool:
    document = epochs.decode(data)
    if not isinstance(document, SignedAmendment):
        return document.revocation in rules.revoked.entries
    there = rules.of_epoch(document.amendment.epoch)
    return there is not None and there.digest == epochs.digest_of(data)
