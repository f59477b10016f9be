"""A transport that looks a peer up in the DHT before it opens a stream, if this peer has read only a sample."""

import asyncio

from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.net.transport import Stream, StreamHandler, Transport
from swarm.node.discovery.presence import Presence

_PATIENCE_S = 2.0
"""A stream waits so long for the DHT. The peer may be connected already."""


class LookupTransport:
    """Streams that are opened together share one question."""

    def __init__(self, below: Transport, presence: Presence) -> None:
        self._below = below
        self._presence = presence
        self._next: tuple[set[PeerId], asyncio.Task[None]] | None = None
        self._asking: set[asyncio.Task[None]] = set()

    @property
    def peer_id(self) -> PeerId:
        return self._below.peer_id

    def reads(self, peer: PeerId) -> str:
        return self._below.reads(peer)

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._below.rates_bps

    async def measure(self) -> None:
        await self._below.measure()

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
            self._next = named, asyncio.create_task(self._ask(named))
            self._asking.add(self._next[1])
            self._next[1].add_done_callback(self._asking.discard)
        self._next[0].update(sorted(unknown)[:WHOLE_ENTRIES])
        await asyncio.wait([self._next[1]], timeout=_PATIENCE_S)

    async def _ask(self, named: set[PeerId]) -> None:
        self._next = None
        await self._presence.look(sorted(named))
