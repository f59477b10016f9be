"""The DHT of peers in one process."""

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

    def of(self, peer: PeerId) -> "MemoryDHTView":
        return MemoryDHTView(self, peer)

    def put(self, peer: PeerId, sealed: bytes, lifetime_s: float) -> None:
        until_s = asyncio.get_running_loop().time() + lifetime_s
        self._entries[peer] = (until_s, sealed)
        self._listing.put(peer, sealed, until_s)

    def sample(self, asker: PeerId, named: Collection[PeerId]) -> tuple[dict[PeerId, Entry], int]:
        """A node's answer, as the real DHT chooses it."""
        return self._listing.sample(asker, named, asyncio.get_running_loop().time())

    def live(self) -> Sequence[bytes]:
        now = asyncio.get_running_loop().time()
        return [sealed for until, sealed in self._entries.values() if until > now]


@dataclass(frozen=True)
class MemoryDHTView:
    """One peer's handle on a `MemoryDHT`."""

    shared: MemoryDHT
    peer: PeerId
    _found: dict[PeerId, Entry] = field(default_factory=dict)

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.shared.put(self.peer, sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        return self.shared.live()

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        return self.keep(*self.shared.sample(self.peer, named))

    def keep(self, entries: Mapping[PeerId, Entry], total: int) -> AnnouncementSample:
        """Adds an answer to the earlier ones that have not expired, as `KademliaDHT` does."""
        now_s, found = asyncio.get_running_loop().time(), self._found
        found.update(entries)
        for peer in [peer for peer, (_, until_s) in found.items() if until_s <= now_s]:
            del found[peer]
        return AnnouncementSample(tuple(sealed for sealed, _ in found.values()), total)
