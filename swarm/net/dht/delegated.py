"""Uses a run's DHT through connected nodes, for a machine without the libp2p daemon. `service.py` is the other end.

The nodes are not trusted. Every entry is validated here, and successive requests go to different nodes, so one that
withholds entries cannot hide them for long.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from itertools import count

from swarm.clock import unix_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.base_transport import DHT_PROTOCOL, BaseTransport
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES, Entry, EntryQuota
from swarm.net.dht.validation import MAX_ANSWER_BYTES, MAX_BAD_ENTRIES, Accept, is_valid_entry
from swarm.net.tasks import cancel_all, spawn
from swarm.net.transport import AnnouncementSample, StreamLostError

_NODES_PER_REQUEST = 3
"""The most nodes that are asked, one after another."""
_PUBLISHERS = 2
"""The number of nodes that publish each announcement."""
_PATIENCE_S = 1.5
"""How long one node may take before the next one is asked. Its answer is still used if it comes later."""
_ANSWER_LIMIT_S = 10.0
_MAX_SAMPLE_BYTES = MAX_SAMPLE_ENTRIES * (wire.MAX_ANNOUNCEMENT_BYTES + wire.KIB)


class DelegatedDHT:
    """The `swarm.net.transport.NodeDHT` of a peer that only dials out."""

    def __init__(self, transport: BaseTransport, accept: Accept) -> None:
        self._transport = transport
        self._accept = accept
        self._entry_points: Sequence[PeerId] = ()
        self._entries: dict[PeerId, Entry] = {}
        """The newest known entry of each peer."""
        self._quota = EntryQuota(MAX_ANSWER_BYTES, unix_s)
        self._recent_totals = deque([0], maxlen=_NODES_PER_REQUEST)
        self._store_turns = count()
        self._lookup_turns = count()
        self._requests: set[asyncio.Task[bool]] = set()

    @property
    def records(self) -> int:
        """This peer stores no entries for others."""
        return 0

    async def pass_on(self, authors: Collection[PeerId]) -> None:
        """Do nothing, because no peer can store its entries here."""

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        """Remember the connected ones among these nodes, to dial them again if all sessions end."""
        connected = [peer for peer in entry_points if await self._transport.is_connected(peer)]
        self._entry_points = connected or self._entry_points

    async def close(self) -> None:
        await cancel_all(*self._requests)

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        request = wire.StoreEntry(sealed, expires_s=unix_s() + lifetime_s)
        publishers = 0
        for node in self._choose_nodes(self._store_turns):
            if await _succeeds_promptly(spawn(self._requests, self._store(node, request))):
                publishers += 1
            if publishers == _PUBLISHERS:
                return

    async def announcements(self) -> Sequence[bytes]:
        return await self._look_up(wire.GetEntries(named=None))

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        entries = await self._look_up(wire.GetEntries(tuple(named)))
        return AnnouncementSample(entries, total=max(*self._recent_totals, len(entries)))

    async def announcement_of(self, peer: PeerId) -> bytes | None:
        """Return a peer's signed announcement, or None if it has none. Nodes are asked only if it is not known yet."""
        if peer not in self._entries:
            await self.sample([peer])
        return self._entries[peer].sealed if peer in self._entries else None

    async def _look_up(self, request: wire.GetEntries) -> Sequence[bytes]:
        for node in self._choose_nodes(self._lookup_turns):
            has_answered = await _succeeds_promptly(spawn(self._requests, self._fetch(node, request)))
            knows_others = any(peer != self._transport.peer_id for peer in self._entries)
            if has_answered and knows_others and all(peer in self._entries for peer in request.named or ()):
                break
        if not self._entries and self._requests:  # A late answer is better than none.
            await asyncio.wait(self._requests, timeout=2 * _PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)

        now_s = unix_s()
        self._entries = {peer: entry for peer, entry in self._entries.items() if entry.expires_s > now_s}
        return tuple(entry.sealed for entry in self._entries.values())

    def _choose_nodes(self, turns: Iterator[int]) -> list[PeerId]:
        """Return the nodes for one request, beginning with a different one each time."""
        connected = dict.fromkeys(session.remote for session in self._transport.sessions.live())
        nodes = deque(connected or self._entry_points)
        nodes.rotate(-next(turns))
        return list(nodes)[:_NODES_PER_REQUEST]

    async def _store(self, node: PeerId, request: wire.StoreEntry) -> bool:
        answer = await self._ask(node, request, wire.EntryStored, wire.KIB)
        return answer is not None and answer.is_accepted

    async def _fetch(self, node: PeerId, request: wire.GetEntries) -> bool:
        """Ask one node, adopt its valid entries, and return whether it gave an answer within the limits."""
        is_sample = request.named is not None
        answer = await self._ask(node, request, wire.EntriesAre, _MAX_SAMPLE_BYTES if is_sample else MAX_ANSWER_BYTES)
        if answer is None or not 0 <= answer.total <= wire.MAX_PEERS:
            return False
        if len(answer.entries) > (MAX_SAMPLE_ENTRIES if is_sample else wire.MAX_PEERS):
            return False

        self._recent_totals.append(answer.total)
        bad_entries = 0
        for author, sealed, expires_s in answer.entries:
            if author in self._entries and self._entries[author].expires_s >= expires_s:
                continue
            entry = Entry(sealed, expires_s)
            if is_valid_entry(author, entry, self._accept) and self._quota.try_reserve(author, len(sealed), expires_s):
                self._entries[author] = entry
            else:
                bad_entries += 1
            if bad_entries == MAX_BAD_ENTRIES:
                break
        return True

    async def _ask[F](self, node: PeerId, request: wire.Frame, expected: type[F], max_bytes: int) -> F | None:
        try:
            async with asyncio.timeout(_ANSWER_LIMIT_S):
                with closing(await self._transport.open_protocol(node, DHT_PROTOCOL)) as stream:
                    await stream.send(wire.encode(request))
                    return wire.decode(await stream.receive(max_bytes), expected)
        except StreamLostError, ProtocolError, TimeoutError:
            return None


async def _succeeds_promptly(request: asyncio.Task[bool]) -> bool:
    await asyncio.wait([request], timeout=_PATIENCE_S)
    return request.done() and not request.cancelled() and request.result()
