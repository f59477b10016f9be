"""Watches the DHT's entries for addresses to remember, and for another machine that has this peer's key.

That may be a copy of the whole machine. Each of the two finds entries under its own name that it did not write. The
peer only reports this: a person must decide which machine stops.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import DHT, AnnouncementSample

_REMEMBERED = 1024
"""Entries of this process that are remembered: more than it writes before the oldest one expires."""


@dataclass(eq=False)
class WatchedDHT:
    """A DHT that reports once if another machine announces itself under this peer's name."""

    dht: DHT
    me: PeerId
    wall_clock: WallClock
    say: Callable[[str], None]
    learn: Callable[[Sequence[bytes]], None]
    """Gets every entry that is found, for the address book."""

    def __post_init__(self) -> None:
        self._since_s = self.wall_clock()
        self._written: deque[int] = deque(maxlen=_REMEMBERED)
        self._is_told = False

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self._written.append(hash(sealed))
        await self.dht.announce(sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        found = await self.dht.announcements()
        self._check(found)
        return found

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        found = await self.dht.sample(named)
        self._check(found.entries)
        return found

    def _check(self, found: Sequence[bytes]) -> None:
        self.learn(found)
        if not self._is_told and (other := next(filter(None, map(self._written_elsewhere, found)), None)):
            where = ", ".join(other.addresses) or "an address that nobody can dial"
            self.say(
                f"this peer's key is in use twice, here and at {where}: stop one of the two machines, and start it "
                "with a key, a passport and a state folder of its own"
            )
            self._is_told = True

    def _written_elsewhere(self, data: bytes) -> wire.Announcement | None:
        """Returns an entry that this peer's key has signed and this process has not written."""
        try:
            sealed = wire.decode(data, wire.Sealed)
            if sealed.author != self.me or hash(data) in self._written:
                return None
            entry = wire.unseal(sealed, wire.Announcement)
        except ProtocolError:
            return None
        return entry if entry.at > self._since_s else None  # an older one is this peer's own, from before it started
