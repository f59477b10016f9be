"""Reads and writes the DHT on behalf of peers that have no libp2p daemon. `delegated.py` is the other end.

As on libp2p, anybody may read, and only an announcement with a valid passport is stored. A peer can store only its own.
"""

import asyncio
from contextlib import suppress
from itertools import islice

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES, Entry
from swarm.net.slots import Priorities, Slots
from swarm.net.tasks import cancel_all
from swarm.net.transport import Stream, StreamLostError

_MAX_REQUEST_BYTES = 2 * wire.MAX_ANNOUNCEMENT_BYTES
_MAX_REQUESTS = 64
_MAX_REQUESTS_OF_A_HOST = 16
"""The limits for simultaneous requests. An answer may hold megabytes until its reader has taken it."""
_REQUEST_LIMIT_S = 10.0
_PUBLISH_EVERY_S = 1.0
"""The shortest time between two publications for one peer, because each is a call to every holder."""


class DHTService:
    """Answers the DHT requests that arrive on a node's sessions."""

    def __init__(self, dht: KademliaDHT, priorities: Priorities) -> None:
        self._dht = dht
        self._requests = Slots[tuple[PeerId, asyncio.Task[None]]](
            _MAX_REQUESTS, _MAX_REQUESTS_OF_A_HOST, lambda request: priorities.of(request[0])
        )
        self._unpublished: dict[PeerId, Entry] = {}
        self._publishing: dict[PeerId, asyncio.Task[None]] = {}

    async def handle(self, stream: Stream) -> None:
        """Answer one request, in a task that is cancelled if it loses its slot. A bad request gets no answer."""
        task = asyncio.current_task()
        assert task is not None
        holder = (stream.remote, task)
        evicted = self._requests.take(holder, stream.find_host())
        if evicted == holder:
            return
        if evicted is not None:
            _, evicted_task = evicted
            evicted_task.cancel()

        try:
            with suppress(StreamLostError, ProtocolError, TimeoutError):
                async with asyncio.timeout(_REQUEST_LIMIT_S):
                    await self._answer(stream)
        finally:
            self._requests.release(holder)

    async def close(self) -> None:
        await cancel_all(*self._publishing.values())

    async def _answer(self, stream: Stream) -> None:
        request = wire.decode(await stream.receive(_MAX_REQUEST_BYTES), wire.StoreEntry | wire.GetEntries)
        if isinstance(request, wire.StoreEntry):
            answer = self._store(stream.remote, Entry(request.sealed, request.expires_s))
        else:
            answer = await self._look_up(stream.remote, request)
        await stream.send(wire.encode(answer))

    async def _look_up(self, asker: PeerId, request: wire.GetEntries) -> wire.EntriesAre:
        if len(request.named or ()) > MAX_SAMPLE_ENTRIES:
            raise ProtocolError(f"more than {MAX_SAMPLE_ENTRIES} peers in one question")
        found = await self._dht.look_up_for(asker, request.named)
        entries = ((author, entry.sealed, entry.expires_s) for author, entry in found.entries.items())
        total = max(found.total, len(found.entries))
        return wire.EntriesAre(tuple(islice(entries, wire.MAX_PEERS)), min(total, wire.MAX_PEERS))

    def _store(self, author: PeerId, entry: Entry) -> wire.EntryStored:
        if not self._dht.store_here(author, entry):
            return wire.EntryStored(is_accepted=False)
        self._unpublished[author] = entry
        if author not in self._publishing:
            self._publishing[author] = asyncio.create_task(self._publish(author))
        return wire.EntryStored(is_accepted=True)

    async def _publish(self, author: PeerId) -> None:
        """Pass a peer's latest entry on to the holders, for as long as new ones arrive."""
        try:
            while author in self._unpublished:
                await self._dht.publish(author, self._unpublished.pop(author))
                await asyncio.sleep(_PUBLISH_EVERY_S)
        finally:
            del self._publishing[author]
