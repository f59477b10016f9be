"""The entries at a DHT node: how many it keeps, and which few it gives to an ordinary peer of a large swarm. Pure.

If n peers read all n entries, the 20 nodes that keep them would send n² of them. Most peers need auxiliary peers, a few
donors and relays, and the addresses of peers that they are about to dial. They ask for those by name.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection
from itertools import islice

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

WHOLE_ENTRIES = 64
"""Up to so many entries, a sample has all. No answer to an ordinary peer has more."""
_AUXILIARY, _DIALABLE, _HIDDEN = 0, 1, 2
_MOST = (8, 6, 2)
"""Entries of each kind in a sample."""
_SWEEP_EVERY_S = 1.0

Entry = tuple[bytes, float]
"""A sealed announcement, and when it expires."""
_STEP_BYTES = 256
_SLACK_BYTES = 64


class Listing:
    """The entries at one node, by kind. Successive samples go through each kind in turn."""

    def __init__(self) -> None:
        self._entries: dict[PeerId, Entry] = {}
        self._kinds = [OrderedDict[PeerId, None]() for _ in _MOST]
        self._swept_s = 0.0

    def put(self, peer: PeerId, sealed: bytes, expires_s: float) -> None:
        """Takes a verified entry in place of the peer's last one."""
        self._entries[peer], its = (sealed, expires_s), _kind_of(sealed)
        for kind, peers in enumerate(self._kinds):
            if kind == its:
                peers.setdefault(peer)
            else:
                peers.pop(peer, None)

    def sample(self, asker: PeerId, named: Collection[PeerId], now_s: float) -> tuple[dict[PeerId, Entry], int]:
        """The named peers' entries; without names, a sample with the asker's own. Also the number of all entries."""
        if abs(now_s - self._swept_s) >= _SWEEP_EVERY_S:
            self._swept_s = now_s
            for peer in [peer for peer, (_, expires_s) in self._entries.items() if expires_s <= now_s]:
                del self._entries[peer]
                for peers in self._kinds:
                    peers.pop(peer, None)
        entries = self._entries
        chosen = named or (entries if len(entries) <= WHOLE_ENTRIES else (asker, *self._sample()))
        return {peer: entries[peer] for peer in chosen if peer in entries and entries[peer][1] > now_s}, len(entries)

    def _sample(self) -> list[PeerId]:
        chosen: list[PeerId] = []
        for peers, most in zip(self._kinds, _MOST, strict=True):
            for peer in list(islice(peers, most)):
                peers.move_to_end(peer)
                chosen.append(peer)
        return chosen


def _kind_of(sealed: bytes) -> int:
    try:
        entry = wire.decode(wire.decode(sealed, wire.Sealed).payload, wire.Announcement)
    except ProtocolError:
        return _HIDDEN
    if not entry.dialable or entry.phase == "leaving":
        return _HIDDEN
    return _AUXILIARY if entry.phase == "auxiliary" else _DIALABLE


class EntryQuota:
    """Limits the entries at one node to as many bytes as one answer can carry, without dropping known peers.

    A passport costs a volunteer nothing, and an answer that is too long never arrives. So a flood of new identities is
    refused, while known peers can still renew their entries. Expired entries make room.

    An entry counts with some space to grow, because the numbers in it do. Otherwise a flood could keep it out later.
    """

    def __init__(self, most_bytes: int, now_s: Callable[[], float]) -> None:
        self._most_bytes = most_bytes
        self._now_s = now_s
        self._kept: dict[PeerId, tuple[int, float]] = {}
        """By peer, the size of its longest entry in bytes, and when its last entry expires."""
        self._bytes = 0

    def try_reserve(self, peer: PeerId, size: int, expires_s: float) -> bool:
        """Whether an entry of `size` bytes may be kept until `expires_s`. If so, it counts as kept."""
        size = -(-(size + _SLACK_BYTES) // _STEP_BYTES) * _STEP_BYTES
        if self._bytes + self._more(peer, size) > self._most_bytes:
            now_s = self._now_s()
            self._kept = {other: kept for other, kept in self._kept.items() if kept[1] > now_s}
            self._bytes = sum(held for held, _ in self._kept.values())
            if self._bytes + self._more(peer, size) > self._most_bytes:
                return False
        self._bytes += self._more(peer, size)
        held, until_s = self._kept.get(peer, (0, 0.0))
        self._kept[peer] = (max(held, size), max(until_s, expires_s))
        return True

    def _more(self, peer: PeerId, size: int) -> int:
        """Additional bytes that an entry of this size takes."""
        return max(0, size - self._kept.get(peer, (0, 0.0))[0])
