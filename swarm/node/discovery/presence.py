"""Announces a peer in the DHT, and keeps a view of the other peers' announcements.

An announcement is a signed entry with a peer's addresses, its progress, and its *phase*, which says what it is doing:
for example "joining", "training", "ready" (it has an update), "auxiliary" or "leaving". The DHT supplies nothing else.
In particular, the voter set always comes from the commit records.

In a large swarm, only voters and auxiliary peers read all entries. The other peers read a sample, and look up any other
peer when they open a stream to it (`LookupTransport`).
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from swarm.clock import WallClock, monotonic_s
from swarm.compat.charters import stated_release
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedDHT
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.net.tasks import set_within, spawn
from swarm.net.transport import AnnouncementSample, Stream, StreamHandler, Transport
from swarm.node.discovery.announcements import MAX_CLOCK_SKEW_S, idle_period_s, lifetime_s, read_announcement
from swarm.round.local_peer import OwnPassport
from swarm.sovereignty.privacy import Spent
from swarm.storage.rulebook import Rulebook

ANNOUNCE_EVERY_S = 5.0
MIN_READ_INTERVAL_S = 1.0
MAX_READ_INTERVAL_S = 15.0
ENTRIES_READ_PER_S = 64
"""The number of entries per second that a peer reads while it does not lead, so it reads a large DHT less often."""
_LEADER_READ_FACTOR = 4
"""A leader reads the DHT this many times as often as other peers."""
_SAMPLE_INTERVAL_FACTOR = 2
"""A peer that reads only samples waits this many renewal periods between them. An entry lasts for three."""
_ROUTINE_PHASES = frozenset({"training", "ready"})
"""The phases that alternate in every round. In short rounds, they are announced no more often than others read."""
_LONG_STEPS_S = 30.0
"""If training takes longer, every phase is announced at once, because leaders use it to decide whether to wait."""
_LOOKUP_LIMIT_S = 2.0
"""How long a new stream waits for a DHT lookup. It then tries anyway, because the peer may already be connected."""


@dataclass
class OwnAnnouncement:
    """The fields of this peer's announcement that change over time."""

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
    """One peer's own announcement (`mine`), and its view of everyone's (`known`)."""

    rulebook: Rulebook
    """The source of the rules by which entries are verified."""
    identity: Identity
    passport: OwnPassport
    dht: AuditedDHT
    wall_clock: WallClock
    open_round: Callable[[], int]
    """Returns the number of the round that this peer is in."""
    notify: Callable[[str], None]
    """Logs a message for the user."""

    def __post_init__(self) -> None:
        self.mine = OwnAnnouncement()
        self.known: dict[PeerId, wire.Announcement] = {}
        self.total = 0
        """The number of entries in the DHT, including those that this peer has not read."""
        self.needs_all: Callable[[], bool] = lambda: False
        """Returns whether this peer must read all entries, even in a large swarm."""
        self.is_sampled = False
        """Whether peers may be missing from `known` although they announce themselves."""
        self.region = self.passport.signed().payload.region

        self._invalid_entries = 0
        self._phase_began_s = 0.0
        self._are_steps_long = False
        self._read_requested = asyncio.Event()
        self._has_changed = asyncio.Event()
        self._has_changed_urgently = asyncio.Event()

    def set_phase(self, phase: str) -> None:
        """Set this peer's phase, which will be announced soon."""
        if self.mine.phase == "training" and phase == "ready":
            self._are_steps_long = monotonic_s() - self._phase_began_s > _LONG_STEPS_S
        if phase != self.mine.phase:
            self._phase_began_s = monotonic_s()

        is_routine = phase in _ROUTINE_PHASES and self.mine.phase in _ROUTINE_PHASES
        if self._are_steps_long or not is_routine:
            self._has_changed_urgently.set()
        self.mine.phase = phase
        self._has_changed.set()

    def announce_soon(self) -> None:
        """Have the changes to `mine` announced as soon as possible."""
        self._has_changed_urgently.set()
        self._has_changed.set()

    def roles_changed(self) -> None:
        """Have the DHT read soon if this peer now needs entries that its sample lacks."""
        if self.is_sampled and self.needs_all():
            self._read_requested.set()

    async def keep_announcing(self) -> None:
        """Renew this peer's announcement periodically and after changes, until cancelled."""
        while True:
            # Clearing the flags first means that changes during this announcement trigger another one.
            self._has_changed.clear()
            self._has_changed_urgently.clear()
            pause_s = max(ANNOUNCE_EVERY_S, idle_period_s(self.rulebook.upcoming))
            try:
                await self.announce()
            except (TimeoutError, OSError) as error:
                self.notify(f"the DHT did not take the announcement ({error}); trying again")
                pause_s = ANNOUNCE_EVERY_S

            # Only an urgent change can cut the first part of the pause short, but any change ends the second part.
            await set_within(self._has_changed_urgently, MIN_READ_INTERVAL_S)
            await set_within(self._has_changed, pause_s - MIN_READ_INTERVAL_S)

    async def announce(self) -> None:
        """Announce this peer now, or raise `TimeoutError` or `OSError` if the DHT does not accept the entry."""
        me = self.identity.peer_id
        mine = self.mine
        charter = self.rulebook.upcoming.charter
        entry = wire.Announcement(
            run_id=self.rulebook.upcoming.id,
            peer=me,
            region=self.region,
            passport=self.passport.encoded(),
            addresses=mine.addresses,
            dialable=mine.is_dialable,
            relays=mine.relays,
            is_proxied=mine.is_proxied,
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
        await self.dht.announce(sealed, lifetime_s(self.rulebook.upcoming))

    async def keep_refreshing(self, leads: Callable[[], bool], on_read: Callable[[], None]) -> None:
        """Read the DHT periodically, and call `on_read` each time.

        Args:
            leads: Returns whether this peer is about to lead a round. It then reads more often, because it has to know
                which peers to wait for. Other peers only keep a view in case they lead next.
        """
        while True:
            await set_within(self._read_requested, self._read_interval_s(is_leader=leads()))
            self._read_requested.clear()
            await self.refresh()
            on_read()

    def _read_interval_s(self, *, is_leader: bool) -> float:
        idle_s = idle_period_s(self.rulebook.upcoming)
        if self.is_sampled and not self.needs_all():
            idle_s *= _SAMPLE_INTERVAL_FACTOR
        if is_leader:
            return max(MIN_READ_INTERVAL_S, idle_s / _LEADER_READ_FACTOR)

        by_swarm_size_s = min(max(MIN_READ_INTERVAL_S, len(self.known) / ENTRIES_READ_PER_S), MAX_READ_INTERVAL_S)
        return max(by_swarm_size_s, idle_s)

    async def refresh(self, named: Collection[PeerId] = ()) -> None:
        """Refresh `known` from the DHT, ignoring entries that are invalid or old.

        Args:
            named: Peers to look up specifically, if this peer reads only a sample.
        """
        try:
            if self.needs_all():
                sample = AnnouncementSample(await self.dht.announcements(), 0)
            else:
                sample = await self.dht.sample(named)
        except TimeoutError, OSError:
            return  # The previous view stays.
        entries, total = sample
        self.total = max(total, len(entries))
        self.is_sampled = (
            total > MAX_SAMPLE_ENTRIES
        )  # A larger DHT answers with a sample, unless all entries are asked for.

        invalid = self._replace_view(entries)
        if invalid and not self._invalid_entries:  # This is reported only when such entries first appear.
            self.notify(
                f"{invalid} of {len(entries)} entries in the DHT are passed over: not signed or admitted, or of "
                f"another time (more than {MAX_CLOCK_SKEW_S:.0f} s from this machine's clock)"
            )
        self._invalid_entries = invalid

    def _replace_view(self, entries: Iterable[bytes]) -> int:
        """Rebuild `known` from entries of the DHT, and return how many of them were invalid."""
        now_s = self.wall_clock()
        run = self.rulebook.upcoming
        view: dict[PeerId, wire.Announcement] = {}
        invalid = 0
        for data in entries:
            entry = read_announcement(data, run, now_s)
            if entry is None:
                invalid += 1
            elif entry.phase != "leaving":
                # The DHT may return an older copy than the one that this peer has already seen.
                previous = self.known.get(entry.peer)
                view[entry.peer] = entry if previous is None or entry.at >= previous.at else previous

        own_entry = self.known.get(self.identity.peer_id)
        if own_entry is not None:
            view[self.identity.peer_id] = own_entry
        self.known = view
        return invalid


class _Lookup(NamedTuple):
    """A DHT query that has not started yet, so that more peers can still be added to it."""

    peers: set[PeerId]
    task: asyncio.Task[None]


class LookupTransport:
    """A transport that looks a peer up in the DHT before opening a stream, if the local sample lacks that peer.

    Streams that are opened at the same moment share one query.
    """

    def __init__(self, inner: Transport, presence: Presence) -> None:
        self._inner = inner
        self.peer_id = inner.peer_id
        self.reads = inner.reads
        self.measure = inner.measure
        self._presence = presence
        self._next_lookup: _Lookup | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._inner.rates_bps

    async def serve(self, handler: StreamHandler) -> None:
        await self._inner.serve(handler)

    async def open(self, peer: PeerId) -> Stream:
        await self._find_route(peer)
        return await self._inner.open(peer)

    async def open_bulk(self, peer: PeerId) -> Stream:
        await self._find_route(peer)
        return await self._inner.open_bulk(peer)

    async def _find_route(self, peer: PeerId) -> None:
        """Look up the peer, and also its relays if it cannot be dialled."""
        if not self._presence.is_sampled:
            return
        await self._look_up({peer})
        entry = self._presence.known.get(peer)
        if entry is not None and not entry.dialable:
            await self._look_up(set(entry.relays))

    async def _look_up(self, peers: set[PeerId]) -> None:
        """Add the unknown ones among `peers` to the next query, and wait briefly for its result."""
        unknown = peers - self._presence.known.keys()
        if not unknown:
            return

        if self._next_lookup is None or len(self._next_lookup.peers | unknown) > MAX_SAMPLE_ENTRIES:
            batch: set[PeerId] = set()
            self._next_lookup = _Lookup(batch, spawn(self._tasks, self._query(batch)))
        self._next_lookup.peers.update(sorted(unknown)[:MAX_SAMPLE_ENTRIES])
        await asyncio.wait([self._next_lookup.task], timeout=_LOOKUP_LIMIT_S)

    async def _query(self, batch: set[PeerId]) -> None:
        self._next_lookup = None  # Peers that are asked for from now on need a new query.
        await self._presence.refresh(sorted(batch))
