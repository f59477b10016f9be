"""A wrapper around the DHT that feeds the address book, and detects another machine that uses this peer's key.

That happens when someone copies a whole machine. Each of the two then finds entries under its own name that it did not
write. The peer only reports this, because a person has to decide which machine stops.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import DHT, AnnouncementSample

_MAX_OWN_ENTRIES = 1024
"""The number of this process's entries that are remembered, which is more than it writes before the oldest expires."""


@dataclass(eq=False)
class WatchedDHT:
    """A DHT that reports once if another machine announces itself under this peer's name."""

    dht: DHT
    me: PeerId
    wall_clock: WallClock
    notify: Callable[[str], None]
    learn: Callable[[Sequence[bytes]], None]
    """Called with all entries that are read, for the address book."""

    def __post_init__(self) -> None:
        self._started_s = self.wall_clock()
        self._own_entry_hashes: deque[int] = deque(maxlen=_MAX_OWN_ENTRIES)
        self._has_warned = False

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self._own_entry_hashes.append(hash(sealed))
        await self.dht.announce(sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        entries = await self.dht.announcements()
        self._inspect(entries)
        return entries

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        sample = await self.dht.sample(named)
        self._inspect(sample.entries)
        return sample

    def _inspect(self, entries: Sequence[bytes]) -> None:
        self.learn(entries)
        if self._has_warned:
            return

        for data in entries:
            duplicate = self._read_if_duplicate(data)
            if duplicate is not None:
                where = ", ".join(duplicate.addresses) or "an address that nobody can dial"
                self.notify(
                    f"this peer's key is in use twice, here and at {where}: stop one of the two machines, and start it "
                    "with a key, a passport and a state folder of its own"
                )
                self._has_warned = True
                return

    def _read_if_duplicate(self, data: bytes) -> wire.Announcement | None:
        """Return an entry if another process has signed it with this peer's key since this one started."""
        try:
            sealed = wire.decode(data, wire.Sealed)
            if sealed.author != self.me or hash(data) in self._own_entry_hashes:
                return None
            entry = wire.unseal(sealed, wire.Announcement)
        except ProtocolError:
            return None
        # An older entry is this peer's own, from before it was restarted.
        return entry if entry.at > self._started_s else None
