"""Decides which entries a DHT node keeps, and which few of them it gives to an ordinary peer in a large swarm.

An entry is one peer's signed announcement (`sealed`). All of a run's entries are kept by the same 20 nodes of the DHT.
If each of n peers read all n entries, those nodes would have to send n² entries. Most peers need only the auxiliary
peers and a few download sources and relays, which a sample provides. When they are about to dial a particular peer,
they ask for its entry by name. This module does no I/O.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection
from itertools import islice
from typing import NamedTuple

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MAX_SAMPLE_ENTRIES = 64
"""Up to this many entries, a sample contains all of them. No answer to an ordinary peer contains more."""
# The kinds of entry, which are indices into `_SAMPLE_SIZES` and `Listing._kinds`. Peers that cannot be dialled or are
# leaving count as hidden.
_AUXILIARY = 0
_DIALABLE = 1
_HIDDEN = 2
_SAMPLE_SIZES = (8, 6, 2)
"""The number of entries of each kind in a sample, in that order."""
_SWEEP_EVERY_S = 1.0
# An entry counts against the quota with some slack added, rounded up to a whole number of steps.
_SLACK_BYTES = 64
_STEP_BYTES = 256


class Entry(NamedTuple):
    """A signed announcement, and the Unix time at which it expires."""

    sealed: bytes
    expires_s: float


class Listing:
    """The entries at one node, sorted by kind. Successive samples rotate through the peers of each kind."""

    def __init__(self) -> None:
        self._entries: dict[PeerId, Entry] = {}
        self._kinds = [OrderedDict[PeerId, None]() for _ in _SAMPLE_SIZES]
        """For each kind, its peers in the order in which they are due to be sampled."""
        self._swept_s = 0.0

    def put(self, peer: PeerId, sealed: bytes, expires_s: float) -> None:
        """Store a verified entry, replacing the peer's previous one."""
        new_kind = _kind_of(sealed)
        self._entries[peer] = Entry(sealed, expires_s)
        for kind, peers in enumerate(self._kinds):
            if kind == new_kind:
                peers.setdefault(peer)
            else:
                peers.pop(peer, None)

    def sample(self, asker: PeerId, named: Collection[PeerId], now_s: float) -> tuple[dict[PeerId, Entry], int]:
        """Return some entries, and the number of all entries at this node.

        They are those of the `named` peers. If none is named, they are a sample that includes the asker's own entry.
        """
        if abs(now_s - self._swept_s) >= _SWEEP_EVERY_S:
            self._swept_s = now_s
            self._drop_expired(now_s)

        entries = self._entries
        if named:
            chosen = named
        elif len(entries) <= MAX_SAMPLE_ENTRIES:
            chosen = entries
        else:
            chosen = (asker, *self._next_peers())
        valid = {peer: entries[peer] for peer in chosen if peer in entries and entries[peer].expires_s > now_s}
        return valid, len(entries)

    def _drop_expired(self, now_s: float) -> None:
        expired = [peer for peer, entry in self._entries.items() if entry.expires_s <= now_s]
        for peer in expired:
            del self._entries[peer]
            for peers in self._kinds:
                peers.pop(peer, None)

    def _next_peers(self) -> list[PeerId]:
        """Return the next few peers of each kind, and move them to the back of their queues."""
        chosen: list[PeerId] = []
        for peers, count in zip(self._kinds, _SAMPLE_SIZES, strict=True):
            for peer in list(islice(peers, count)):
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
    """Limits the entries at one node to the bytes that one answer can carry, without ever evicting a known peer.

    A passport costs a volunteer nothing, and an answer that is too long never arrives. A flood of new identities is
    therefore refused, while known peers can still renew their entries. Expired entries free their space.

    Each entry reserves a little more than its size, because the numbers in it grow. Otherwise a flood could block a
    peer's renewal later on.
    """

    def __init__(self, max_bytes: int, now_s: Callable[[], float]) -> None:
        self._max_bytes = max_bytes
        self._now_s = now_s
        self._reservations: dict[PeerId, tuple[int, float]] = {}
        """For each peer, the bytes reserved for its longest entry, and when its last entry expires."""
        self._used_bytes = 0

    def try_reserve(self, peer: PeerId, size_bytes: int, expires_s: float) -> bool:
        """Reserve space for a peer's entry until `expires_s`, and return whether there was enough."""
        size_bytes = math.ceil((size_bytes + _SLACK_BYTES) / _STEP_BYTES) * _STEP_BYTES
        if not self._fits(peer, size_bytes):
            self._release_expired()
            if not self._fits(peer, size_bytes):
                return False

        self._used_bytes += self._extra_bytes(peer, size_bytes)
        reserved_bytes, until_s = self._reservations.get(peer, (0, 0.0))
        self._reservations[peer] = (max(reserved_bytes, size_bytes), max(until_s, expires_s))
        return True

    def _fits(self, peer: PeerId, size_bytes: int) -> bool:
        return self._used_bytes + self._extra_bytes(peer, size_bytes) <= self._max_bytes

    def _extra_bytes(self, peer: PeerId, size_bytes: int) -> int:
        """Return how many bytes an entry of this size needs beyond the peer's reservation."""
        reserved_bytes, _ = self._reservations.get(peer, (0, 0.0))
        return max(0, size_bytes - reserved_bytes)

    def _release_expired(self) -> None:
        now_s = self._now_s()
        for peer, (reserved_bytes, until_s) in list(self._reservations.items()):
            if until_s <= now_s:
                del self._reservations[peer]
                self._used_bytes -= reserved_bytes
