"""An in-memory stand-in for the DHT, in which simulated peers announce themselves and find each other."""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import Entry, Listing
from swarm.net.transport import AnnouncementSample


class MemoryDHT:
    """Announcements visible to all peers in one process, with expiry on the loop's clock."""

    def __init__(self) -> None:
        self._entries: dict[PeerId, tuple[float, bytes]] = {}
        self._listing = Listing()

    def of(self, peer: PeerId) -> MemoryDHTView:
        """Return one peer's handle on this DHT."""
        return MemoryDHTView(self, peer)

    def put(self, peer: PeerId, sealed: bytes, lifetime_s: float) -> None:
        """Store a peer's signed announcement, replacing its previous one."""
        expires_s = asyncio.get_running_loop().time() + lifetime_s
        self._entries[peer] = (expires_s, sealed)
        self._listing.put(peer, sealed, expires_s)

    def sample(self, asker: PeerId, named: Collection[PeerId]) -> tuple[dict[PeerId, Entry], int]:
        """Return the announcements that a real DHT node would choose for `asker`, and the total number."""
        return self._listing.sample(asker, named, asyncio.get_running_loop().time())

    def live(self) -> Sequence[bytes]:
        """Return all announcements that have not expired."""
        now_s = asyncio.get_running_loop().time()
        return [sealed for expires_s, sealed in self._entries.values() if expires_s > now_s]


@dataclass(frozen=True)
class MemoryDHTView:
    """One peer's handle on a `MemoryDHT`."""

    shared: MemoryDHT
    peer: PeerId
    _known: dict[PeerId, Entry] = field(default_factory=dict)

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.shared.put(self.peer, sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        return self.shared.live()

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        return self.keep(*self.shared.sample(self.peer, named))

    def keep(self, entries: Mapping[PeerId, Entry], total: int) -> AnnouncementSample:
        """Merge an answer with the earlier ones that have not expired, as `KademliaDHT` does, and return them all."""
        now_s = asyncio.get_running_loop().time()
        self._known.update(entries)
        expired = [peer for peer, (_, expires_s) in self._known.items() if expires_s <= now_s]
        for peer in expired:
            del self._known[peer]
        return AnnouncementSample(tuple(sealed for sealed, _ in self._known.values()), total)
