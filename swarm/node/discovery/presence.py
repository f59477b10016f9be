"""Announces a peer in the DHT and finds other peers there, until cancelled.

The DHT gives addresses and progress only. The electorate is never read from it.

Only voters and auxiliary peers read all of a large swarm's entries. The other peers read
a sample, and look up a peer when they open a stream to it (`LookupTransport`).
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from swarm.clock import WallClock, monotonic_s
from swarm.compat.charters import min_release, stated_release
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedDHT
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.net.tasks import set_within, spawn
from swarm.net.transport import AnnouncementSample, Stream, StreamHandler, Transport
from swarm.node.discovery.announcements import MAX_CLOCK_SKEW_S, lifetime_s, read_announcement, rest_s
from swarm.round.local_peer import OwnPassport
from swarm.sovereignty.privacy import Spent
from swarm.storage.documents import Rulebook

ANNOUNCE_EVERY_S = 5.0
LOOK_EVERY_S = 1.0
LONGEST_LOOK_S = 15.0
LOOKED_AT_PER_S = 64
"""Entries per second that a peer reads while it does not lead: in a large swarm it looks less often."""
_LEADER_LOOKS = 4
"""A leader looks so many times as often as other peers."""
_SAMPLED_RESTS = 2
"""A peer reads a sample so much more rarely than all entries. Entries are renewed after one rest, and last three."""
_IN_ROUNDS = frozenset({"training", "ready"})
"""Phases that alternate in every round. In short rounds they are announced no more often than other peers look."""
_LONG_STEPS_S = 30.0
"""After longer steps no phase is held back: leaders decide by it whether to wait, and a missed round costs much."""
_PATIENCE_S = 2.0
"""A stream waits so long for the DHT. The peer may be connected already."""


@dataclass
class Standing:
    """The fields of a peer's announcement that change."""

    addresses: tuple[str, ...] = ()
    is_dialable: bool = True
    relays: tuple[PeerId, ...] = ()
    is_proxied: bool = False
    phase: str = "joining"
    tokens: int = 0
    tokens_per_s: float = 0.0
    privacy: Spent | None = None


@dataclass(eq=False)
class Presence:
    """One peer's side of the DHT."""

    rulebook: Rulebook
    """Its rules say which entries count."""
    identity: Identity
    passport: OwnPassport
    dht: AuditedDHT
    wall_clock: WallClock
    open_round: Callable[[], int]
    say: Callable[[str], None]

    def __post_init__(self) -> None:
        self.mine = Standing()
        self.known: dict[PeerId, wire.Announcement] = {}
        self.total = 0
        """Entries in the DHT, also those that this peer has not read."""
        self.needs_all: Callable[[], bool] = lambda: False
        """Whether this peer reads all entries even of a large swarm."""
        self.is_sampled = False
        """Whether peers may be missing from `known` although they announce themselves."""
        self._look_now = asyncio.Event()
        self.region = self.passport.signed().payload.region
        self._passed_over = 0
        self._entered_s, self._are_steps_long = 0.0, False
        self._announce_now, self._is_urgent = asyncio.Event(), asyncio.Event()

    def enter(self, phase: str) -> None:
        """Announces a new phase soon."""
        if (self.mine.phase, phase) == ("training", "ready"):
            self._are_steps_long = monotonic_s() - self._entered_s > _LONG_STEPS_S
        if phase != self.mine.phase:
            self._entered_s = monotonic_s()
        if self._are_steps_long or not {phase, self.mine.phase} <= _IN_ROUNDS:
            self._is_urgent.set()
        self.mine.phase = phase
        self._announce_now.set()

    def tell(self) -> None:
        """Announces changes soon."""
        self._is_urgent.set()
        self._announce_now.set()

    def roles_changed(self) -> None:
        """Looks soon if this peer now needs entries that it has not read."""
        if self.is_sampled and self.needs_all():
            self._look_now.set()

    async def keep_announcing(self) -> None:
        while True:
            self._announce_now.clear()  # changes during this announcement go into the next one
            self._is_urgent.clear()
            pause_s = max(ANNOUNCE_EVERY_S, rest_s(self.rulebook.run))
            try:
                await self.announce()
            except (TimeoutError, OSError) as error:
                self.say(f"the DHT did not take the announcement ({error}); trying again")
                pause_s = ANNOUNCE_EVERY_S
            await set_within(self._is_urgent, LOOK_EVERY_S)
            await set_within(self._announce_now, pause_s - LOOK_EVERY_S)

    async def announce(self) -> None:
        """Announces this peer now. Raises TimeoutError or OSError when the DHT does not take it."""
        me, mine, charter = self.identity.peer_id, self.mine, self.rulebook.run.charter
        entry = wire.Announcement(
            run_id=self.rulebook.run.id,
            peer=me,
            region=self.region,
            passport=self.passport.encoded(),
            addresses=mine.addresses,
            dialable=mine.is_dialable,
            relays=mine.relays,
            # The first release would pass over an entry with this field.
            is_proxied=mine.is_proxied and bool(min_release(charter)),
            release=stated_release(charter),
            round=self.open_round(),
            tokens=mine.tokens,
            tokens_per_s=mine.tokens_per_s,
            privacy=mine.privacy,
            phase=mine.phase,
            at=self.wall_clock(),
        )
        self.known[me] = entry
        sealed = wire.encode_sealed(wire.seal(self.identity, entry))
        await self.dht.announce(sealed, lifetime_s(self.rulebook.run))

    async def keep_looking(self, leads: Callable[[], bool], looked: Callable[[], None]) -> None:
        """Reads the DHT again and again, and calls `looked` each time.

        A leader looks often when its round is nearly due: it has to know which peers to wait for. Other peers keep a
        view in case they lead next.
        """
        while True:
            rare_s = min(max(LOOK_EVERY_S, len(self.known) / LOOKED_AT_PER_S), LONGEST_LOOK_S)
            rest = rest_s(self.rulebook.run) * (_SAMPLED_RESTS if self.is_sampled and not self.needs_all() else 1)
            await set_within(self._look_now, max(LOOK_EVERY_S, rest / _LEADER_LOOKS) if leads() else max(rare_s, rest))
            self._look_now.clear()
            await self.look()
            looked()

    async def look(self, named: Collection[PeerId] = ()) -> None:
        """Refreshes the view of other peers, or only of `named`. Entries that do not verify or are old are ignored."""
        reads_all = self.needs_all()
        try:
            found, total = (
                AnnouncementSample(await self.dht.announcements(), 0) if reads_all else await self.dht.sample(named)
            )
        except (TimeoutError, OSError):
            return  # the last view stays
        self.total, self.is_sampled = max(total, len(found)), total > WHOLE_ENTRIES
        fresh: dict[PeerId, wire.Announcement] = {}
        passed_over, now_s, run = 0, self.wall_clock(), self.rulebook.run
        for data in found:
            entry = read_announcement(data, run, now_s)
            if entry is None:
                passed_over += 1
            elif entry.phase != "leaving":
                known = self.known.get(entry.peer)
                fresh[entry.peer] = entry if known is None or entry.at >= known.at else known
        mine = self.known.get(self.identity.peer_id)
        if mine is not None:
            fresh[self.identity.peer_id] = mine
        self.known = fresh
        if passed_over and not self._passed_over:  # reported once each time that they begin
            self.say(
                f"{passed_over} of {len(found)} entries in the DHT are passed over: not signed or admitted, or of "
                f"another time (more than {MAX_CLOCK_SKEW_S:.0f} s from this machine's clock)"
            )
        self._passed_over = passed_over


class LookupTransport:
    """Streams that are opened together share one question."""

    def __init__(self, below: Transport, presence: Presence) -> None:
        self._below = below
        self.peer_id, self.reads, self.measure = below.peer_id, below.reads, below.measure
        self._presence = presence
        self._next: tuple[set[PeerId], asyncio.Task[None]] | None = None
        self._asking: set[asyncio.Task[None]] = set()

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._below.rates_bps

    async def serve(self, handler: StreamHandler) -> None:
        await self._below.serve(handler)

    async def open(self, peer: PeerId) -> Stream:
        await self._find(peer)
        return await self._below.open(peer)

    async def open_bulk(self, peer: PeerId) -> Stream:
        await self._find(peer)
        return await self._below.open_bulk(peer)

    async def _find(self, peer: PeerId) -> None:
        """Finds the peer, and then its relays."""
        if not self._presence.is_sampled:
            return
        await self._know({peer})
        if (entry := self._presence.known.get(peer)) is not None and not entry.dialable:
            await self._know(set(entry.relays))

    async def _know(self, peers: set[PeerId]) -> None:
        if not (unknown := peers - self._presence.known.keys()):
            return
        if self._next is None or len(self._next[0] | unknown) > WHOLE_ENTRIES:
            named: set[PeerId] = set()
            self._next = named, spawn(self._asking, self._ask(named))
        self._next[0].update(sorted(unknown)[:WHOLE_ENTRIES])
        await asyncio.wait([self._next[1]], timeout=_PATIENCE_S)

    async def _ask(self, named: set[PeerId]) -> None:
        self._next = None
        await self._presence.look(sorted(named))
