"""Chooses the few entries that a DHT node gives to an ordinary peer of a large swarm. Pure.

If n peers read all n entries, the 20 nodes that keep them would send n² of them. Most peers need auxiliary peers, a few
donors and relays, and the addresses of peers that they are about to dial. They ask for those by name.
"""

from collections import OrderedDict
from collections.abc import Collection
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

    def some(self, asker: PeerId, named: Collection[PeerId], now_s: float) -> tuple[dict[PeerId, Entry], int]:
        """The named peers' entries; without names, a sample with the asker's own. Also the number of all entries."""
        self._sweep(now_s)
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

    def _sweep(self, now_s: float) -> None:
        if abs(now_s - self._swept_s) < _SWEEP_EVERY_S:
            return
        self._swept_s = now_s
        for peer in [peer for peer, (_, expires_s) in self._entries.items() if expires_s <= now_s]:
            del self._entries[peer]
            for peers in self._kinds:
                peers.pop(peer, None)


def _kind_of(sealed: bytes) -> int:
    try:
        entry = wire.decode(wire.decode(sealed, wire.Sealed).payload, wire.Announcement)
    except ProtocolError:
        return _HIDDEN
    if not entry.dialable or entry.phase == "leaving":
        return _HIDDEN
    return _AUXILIARY if entry.phase == "auxiliary" else _DIALABLE
