"""Watches a swarm and takes no part: reads the DHT, asks peers for what they publish, and verifies records.

Works on any transport and DHT; `observer.py` gives it libp2p. All that it learns goes to one sink as values for
the projection (swarm.telemetry). It announces nothing and keeps nothing for other peers. It asks only for `Observe`,
and for amendments and revocations, which are as public as the charter. So no update, result or state can reach it.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import astuple, dataclass
from itertools import count

from msgspec import convert
from msgspec.structs import replace

from swarm.chain.committee import barred_owners
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.holdings import in_force_now
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import DHT, StreamLostError
from swarm.node.discovery.announcements import read_announcement
from swarm.node.reporting.observer_service import MAX_RECORDS, MAX_SUMMARY_BYTES, MIN_INTERVAL_S, TOO_OFTEN
from swarm.observer.observed_chain import ObservedChain
from swarm.observer.reporting import make_remarker, run_seen
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.sync.client import ChainClient
from swarm.telemetry import seen, warnings
from swarm.text.escaping import printable
from swarm.versioning import serialization

LOOK_EVERY_S = 2.0
DOCUMENTS_EVERY = 15
"""Looks between two questions for amendments and revocations; each question goes to another peer."""
MAX_ASKED = 32
"""Peers asked at each look; the choice changes each time."""
MAX_RELAYED = 4
"""Peers behind NATs that are asked at each look: each answer costs a relay twice its bytes."""
_ASK_LIMIT_S = 4.0
_ASK_AGAIN_S = 1.2 * MIN_INTERVAL_S
_FOLLOW_LIMIT_S = 30.0
"""For one peer's records and the search for a fork, so that a slow peer does not hold up the next look for long."""
_LONGEST_TEXT = 80
_MAX_BARRED = 8
_MAX_LISTED = 128
_WITHOUT_PASSPORT = "give --passport and --identity for peers' own figures, or a member's --identity for the progress"
NO_PASSPORT = "admission"
"""Subject of the remark that an observer without a passport is told little."""


@dataclass(kw_only=True, eq=False)
class Watcher:
    """One observer's view of a run, brought up to date by `look`."""

    run: Run
    caller: Caller
    dht: DHT
    entries: Sequence[PeerId]
    """They are asked besides the peers in the DHT."""
    take: Callable[[seen.Seen], None]
    wall_clock: WallClock
    connect: Callable[[PeerId, Sequence[str]], Awaitable[None]]
    """Dials a peer at its announced addresses."""
    may_relay: bool = False
    """Whether the observer has a passport, with which relays let it through to peers behind NATs."""

    def __post_init__(self) -> None:
        self._chain = ObservedChain(self.run, self._take_of_chain)
        self._document_store = DocumentStore(MemoryStore())
        """Amendments and revocations that peers gave: an observer without records learns of them only here."""
        self._heads: dict[PeerId, int] = {}
        """The newest round of which each answering peer has a record."""
        self._releases: dict[PeerId, str] = {}
        """The release that each answering peer runs."""
        self.announced: dict[PeerId, wire.Announcement] = {}
        """The latest announcement of each peer."""
        self._dialled: dict[PeerId, tuple[str, ...]] = {}
        self._remark = make_remarker(self.take, self.wall_clock)
        self._rules = self.run.rules
        """The rules under which the known entries were read."""
        self.take(run_seen(self.run.id, self.run.charter, float(self.run.charter.run.created)))

    @property
    def run_now(self) -> Run:
        """The run under the rules in force. Without records no round is known: the newest amendment counts."""
        mark = self._chain.position
        open_round = mark.round + 1 if mark.round else None
        return self.run.under(in_force_now(mark.rules, self._document_store.held, open_round))

    async def keep_watching(self, looks: int | None = None) -> None:
        """Looks again and again: so many times, or until cancelled."""
        for number in count() if looks is None else range(looks):
            if number:
                await asyncio.sleep(LOOK_EVERY_S)
            await self.look(number)

    async def look(self, number: int = 0) -> None:
        """Reads the DHT and asks peers for their figures. One peer, if possible one that is ahead, gives
        records."""
        if number % DOCUMENTS_EVERY == 0 and (doors := self._doors):
            door, most_bytes = doors[number // DOCUMENTS_EVERY % len(doors)], wire.MAX_CONTROL_BYTES
            answer = await self.caller.try_ask(door, wire.GetDocuments(), wire.DocumentsAre, most_bytes, _ASK_LIMIT_S)
            if answer:  # a peer that does not answer, or holds nothing valid, is no obstacle
                self._document_store.take(self.run.rules, answer.documents)
        await self._read_dht()
        few = sample_peers(self._doors, MAX_ASKED, f"{self.caller.peer_id}/{number}")
        hidden = [peer for peer, entry in self.announced.items() if not entry.dialable and entry.relays]
        relayed = sample_peers(hidden, MAX_RELAYED, f"{self.caller.peer_id}/{number}") if self.may_relay else []
        best = [peer for peer in few if self._heads.get(peer, 0) > self._chain.position.round] or few
        source = best[number % len(best)] if best else None
        asked = (self._follow(peer) if peer == source else self._ask(peer, 0) for peer in (*few, *relayed))
        await asyncio.gather(*asked)
        self._tell_of_chain()
        self._report_releases()

    def _report_releases(self) -> None:
        """Remarks on different releases while a run is being upgraded."""
        running = Counter(self._releases[peer] for peer in self._heads if peer in self._releases)
        # Sorts 0.9 before 0.10. It parses no numbers, because a peer may send any text as its release.
        in_order = sorted(running, key=lambda release: [(len(part), part) for part in release.split(".")])
        told = ", ".join(f"{running[release]} on {release}" for release in in_order)
        self._remark("releases", f"nodes run different releases: {told}" if len(running) > 1 else "")

    @property
    def _doors(self) -> list[PeerId]:
        """Peers that can be asked without a relay."""
        dialable = (peer for peer, entry in self.announced.items() if entry.dialable)
        return [*dict.fromkeys((*self.entries, *dialable))]

    # --- the rules ----------------------------------------------------------------------------------------------------

    def _follow_rules(self, run: Run, now_s: float) -> None:
        """Drops peers that the rules in force no longer admit, and reports another charter."""
        is_over = now_s >= run.charter.run.expires
        self._remark("expiry", "the run is over: the charter in force has expired" if is_over else "")
        if run.rules == self._rules:
            return
        if run.charter != self._rules.charter:
            self.take(run_seen(run.id, run.charter, now_s))
        self._rules = run.rules
        for peer, entry in [*self.announced.items()]:
            signed = passports.decode(entry.passport)
            if not isinstance(run.rules.admit(signed, peer, signed.payload.not_before), Admitted):
                del self.announced[peer]
                self._heads.pop(peer, None)

    # --- the DHT ------------------------------------------------------------------------------------------------------

    async def _read_dht(self) -> None:
        now_s, run = self.wall_clock(), self.run_now
        self._follow_rules(run, now_s)
        try:
            found = await self.dht.announcements()
        except (TimeoutError, OSError):
            self._remark("directory", "the DHT does not answer")
            return
        self._remark("directory", "")
        for data in found:
            entry = read_announcement(data, run, now_s)
            if entry is None or self.announced.get(entry.peer) == entry:
                continue
            self.announced[entry.peer] = entry
            passport = passports.decode(entry.passport).payload
            self.take(
                seen.Announced(
                    peer=entry.peer,
                    at=now_s,  # by this clock: a peer with a slow clock must not look silent
                    region=passport.region,
                    member=passport.member,
                    phase=_text(entry.phase),
                    round=max(0, entry.round - 1),
                    tokens_per_s=entry.tokens_per_s,
                    reach="direct" if entry.dialable else "through a proxy" if entry.is_proxied else "behind NAT",
                )
            )
        await asyncio.gather(*(self._dial(peer, entry) for peer, entry in self.announced.items() if entry.dialable))

    async def _dial(self, peer: PeerId, entry: wire.Announcement) -> None:
        if self._dialled.get(peer) == entry.addresses or not entry.addresses:
            return
        self._dialled[peer] = entry.addresses
        with suppress(StreamLostError, TimeoutError):  # asking the peer will show it
            await self.connect(peer, entry.addresses)

    # --- asking -------------------------------------------------------------------------------------------------------

    async def _follow(self, peer: PeerId) -> None:
        """Takes a peer's figures and one answer's records, or goes over to its chain if that is the better one."""

        async def ask(first: int) -> list[bytes]:
            if first <= self._chain.position.round:  # the client looks back, so the peer has only just answered
                await asyncio.sleep(_ASK_AGAIN_S)
            return await self._ask(peer, first)

        with suppress(TimeoutError):
            async with asyncio.timeout(_FOLLOW_LIMIT_S):
                if (fault := await ChainClient(self._chain).follow(self._chain.source(ask))) and peer in self._heads:
                    self._blame(peer, fault)

    async def _ask(self, peer: PeerId, first: int) -> list[bytes]:
        """Takes a peer's figures. Returns its unverified records from round `first` on; 0 asks for none."""
        found: list[bytes] = []
        try:
            with closing(await self.caller.open(peer, wire.Observe(first), _ASK_LIMIT_S)) as stream:
                async with asyncio.timeout(_ASK_LIMIT_S * (4 if first else 1)):
                    answer = await stream.receive(wire.Observed | wire.Refusal, MAX_SUMMARY_BYTES)
                    if isinstance(answer, wire.Refusal):
                        if answer.code != TOO_OFTEN:
                            self._remark(NO_PASSPORT, f"{_text(answer.reason)}: {_WITHOUT_PASSPORT}")
                        return []
                    self._remark(NO_PASSPORT, "")
                    self._heads[peer] = answer.head
                    self._releases[peer] = answer.release or serialization.FIRST_RELEASE
                    if answer.summary is not None:
                        self.take(self._read_summary(peer, answer.summary))
                    for _ in range(MAX_RECORDS + 1):
                        given = await stream.receive(wire.ObservedRecord | wire.Missing, wire.MAX_CONTROL_BYTES)
                        if isinstance(given, wire.Missing):
                            break
                        found.append(given.record)
        except ProtocolError as error:
            self._blame(peer, str(error))
        except (StreamLostError, TimeoutError):
            self._heads.pop(peer, None)
        return found

    def _blame(self, peer: PeerId, fault: str) -> None:
        self._remark(f"peer {peer}", f"{peer[-6:]} gave something that does not hold: {_text(fault)}")

    def _take_of_chain(self, each: seen.Seen) -> None:
        if isinstance(each, seen.Parted):
            self._remark("chain", f"the swarm went over to another chain after round {each.round}: watched from there")
        self.take(each)

    def _tell_of_chain(self) -> None:
        if not self._heads:
            return  # without answers, the charter's first voters would be taken for today's
        first, *others = self._chain.position.voter_set.voters
        self._remark("voters", "" if others else warnings.one_voter(first))
        owners = sorted(barred_owners(self._chain.position.voter_set.origin.service))[:_MAX_BARRED]
        self._remark("owners", ". ".join(map(warnings.owner_barred, owners)))
        jump, stall = self._chain.curve.jump, self._chain.curve.stall
        stalled = "" if stall is None else warnings.loss_stalled(*astuple(stall))
        self._remark("held-out loss", stalled if jump is None else warnings.loss_jumped(*astuple(jump)))

    def _read_summary(self, peer: PeerId, sealed: wire.Sealed) -> seen.Told:
        """A peer's signed figures of itself. Raises ProtocolError for figures that no peer would publish."""
        summary = wire.unseal(sealed, wire.Summary)
        if sealed.author != peer or summary.run_id != self.run.id:
            raise ProtocolError("a summary of another peer or run")
        told, fault, slow_s = summary_to_seen(peer, summary, self.wall_clock()), summary.fault, summary.too_slow_s
        self._remark(f"hardware {peer}", warnings.hardware_fault(peer, "by its own report", *fault) if fault else "")
        self._remark(f"slow {peer}", warnings.too_slow(f"…{peer[-8:]}", *slow_s) if slow_s else "")
        return told


def summary_to_seen(peer: PeerId, summary: wire.Summary, now_s: float) -> seen.Told:
    """A signed summary as a value for the projection. Raises ProtocolError for figures that cannot be."""
    numbers: list[float | None] = [summary.tokens_per_s, summary.delta, summary.loss, summary.epsilon]
    for part in summary.rounds:
        numbers += [part.at, part.seconds, part.form_s, part.reduce_s, part.loss, part.held_out]
        numbers += [part.round, part.tokens, part.inside_bytes, part.across_bytes]
    numbers += [*(summary.fault or ()), *(summary.too_slow_s or ())]
    numbers += [summary.round, summary.refused, summary.denied, summary.aborted, summary.lost]
    numbers += [each.bytes for each in (*summary.sent, *summary.links)]
    if not all(number is None or 0 <= number <= wire.MAX_ROUND**2 for number in numbers):  # a NaN is in no range
        raise ProtocolError("a summary with a figure that is out of range")
    if max(len(summary.rounds), len(summary.links), len(summary.sent)) > _MAX_LISTED:
        raise ProtocolError("a summary that is too long")
    parts = {part.round: convert(part, seen.RoundPart, from_attributes=True) for part in summary.rounds}
    return seen.Told(
        peer=peer,
        at=now_s,
        round=summary.round,
        isolation=_text(summary.isolation),
        reach=_text(summary.reach),
        tokens_per_s=float(summary.tokens_per_s),
        loss=summary.loss,
        bytes_by_kind={_text(each.kind): each.bytes for each in summary.sent},
        refused=summary.refused,
        denied=summary.denied,
        aborted=summary.aborted,
        lost=summary.lost,
        epsilon=summary.epsilon,
        delta=summary.delta,
        rounds={number: replace(part, committed=True) for number, part in parts.items()},
        links=tuple(
            seen.Recipient(peer=_text(each.peer), region=_text(each.region), bytes=each.bytes) for each in summary.links
        ),
    )


def _text(text: str) -> str:
    """A stranger's text, short and without control characters."""
    return printable(text[:_LONGEST_TEXT])
