"""Limits a resource that strangers can ask for, such as connections or tickets, so that a flood displaces itself.

If a full node simply refused newcomers, whoever filled it first would keep everybody else out. It therefore evicts the
holder with the lowest priority. Among equals, that is the oldest one from the site that holds the most.

Anybody can be a volunteer, so that priority protects only a site's fair share. Beyond it, a site's volunteers go even
before the strangers of other sites. A few hosts therefore cannot keep newcomers out.
"""

import ipaddress
from collections import Counter
from collections.abc import Callable, Collection, Hashable
from enum import IntEnum

from swarm.identity.peer_id import PeerId
from swarm.net.wire import MAX_PEERS

_FAIR_SHARE = 1 / 128
"""The share of all slots that a site's volunteers keep at a full node."""


class Priority(IntEnum):
    """How long a peer keeps its slots at a full node. It grants no other right."""

    STRANGER = 0
    VOLUNTEER = 1
    """It has signed its own passport, which anybody can do in an open run."""
    MEMBER = 2


class Priorities:
    """The priorities of the peers that have recently shown a valid passport."""

    def __init__(self) -> None:
        # Each priority has its own limit, so that new volunteers cannot make the node forget members.
        self._peers: dict[Priority, dict[PeerId, None]] = {Priority.MEMBER: {}, Priority.VOLUNTEER: {}}

    def note_admitted(self, peer: PeerId, priority: Priority) -> None:
        peers = self._peers[priority]
        peers.pop(peer, None)
        peers[peer] = None
        if len(peers) > MAX_PEERS:
            del peers[next(iter(peers))]

    def of(self, peer: PeerId) -> Priority:
        for priority, peers in self._peers.items():
            if peer in peers:
                return priority
        return Priority.STRANGER


class Slots[T: Hashable]:
    """The holders of one resource, with a limit for each site and one in all."""

    def __init__(
        self, max_total: int, max_per_site: int, priority_of: Callable[[T], Priority] = lambda _: Priority.STRANGER
    ) -> None:
        self._max_total = max_total
        self._max_per_site = max_per_site
        self._priority_of = priority_of
        self._sites: dict[T, str] = {}
        """The site of each holder, oldest first."""
        self._counts: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._sites)

    def take(self, holder: T, host: str) -> T | None:
        """Give a slot to a holder at `host`. Return the holder that loses its slot for that, which may be this one."""
        site = site_of(host)
        self._sites[holder] = site
        self._counts[site] += 1
        if self._counts[site] > self._max_per_site:
            return self._evict_among([other for other, other_site in self._sites.items() if other_site == site])
        if len(self._sites) > self._max_total:
            return self.evict()
        return None

    def evict(self) -> T | None:
        """Free one slot and return its holder, or None if no slot is taken."""
        return self._evict_among(self._sites) if self._sites else None

    def release(self, holder: T) -> None:
        """Free a holder's slot, if it still has one."""
        site = self._sites.pop(holder, None)
        if site is None:
            return
        self._counts[site] -= 1
        if not self._counts[site]:
            del self._counts[site]

    def _evict_among(self, holders: Collection[T]) -> T:
        # `min` returns the first of several equals, which is the oldest.
        evicted = min(holders, key=self._claim)
        self.release(evicted)
        return evicted

    def _claim(self, holder: T) -> tuple[bool, Priority, int]:
        """Return a key by which holders are sorted, with the first to be evicted first."""
        priority = self._priority_of(holder)
        site_slots = self._counts[self._sites[holder]]
        is_within_share = site_slots <= max(1, _FAIR_SHARE * self._max_total)
        return priority is Priority.MEMBER or is_within_share, priority, -site_slots


def site_of(host: str) -> str:
    """Return the key under which a host's connections are counted. A home has one IPv4 address, or one IPv6 prefix."""
    if ":" not in host:
        return host
    without_zone = host.partition("%")[0]
    return str(ipaddress.ip_network(f"{without_zone}/56", strict=False))
