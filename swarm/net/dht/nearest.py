"""Tracks which known nodes of a Kademlia DHT are nearest to a key, and which of them have stopped answering.

Nodes and keys have integer *positions*, and the distance between two is their XOR. A node that does not answer is
skipped for at most `_MAX_BACKOFF_S`, because a longer backoff would keep peers apart for minutes after an outage.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

_MIN_BACKOFF_S = 10.0
_MAX_BACKOFF_S = 30.0
_FORGOTTEN_S = 600.0
"""A node that has been silent for this long is forgotten."""


class _Silence(NamedTuple):
    since_s: float
    skipped_until_s: float


class NearestNodes[T]:
    """The nodes nearest to a key, with a contact of type `T` each: up to `max_nodes` live and as many silent ones.

    Every answer names nodes near the key, so repeated look-ups need no search. Silent nodes are skipped for a short
    time, but forgotten only much later, because during an outage of this node's own link all others seem silent.
    """

    def __init__(self, key: int, max_nodes: int, now_s: Callable[[], float]) -> None:
        self._key = key
        self._max_nodes = max_nodes
        self._now_s = now_s
        self._contacts: dict[int, T] = {}
        """Each node's contact by its XOR distance from the key, nearest first."""
        self._silences: dict[int, _Silence] = {}
        """The nodes that have failed to answer, by distance."""

    def add(self, nodes: Iterable[tuple[int, T]]) -> None:
        """Add nodes, given by position and contact, and keep only the nearest."""
        contacts = self._contacts | {position ^ self._key: contact for position, contact in nodes}
        distances = sorted(contacts)
        live = [distance for distance in distances if not self._is_skipped(distance)][: self._max_nodes]
        skipped = [distance for distance in distances if self._is_skipped(distance)][: self._max_nodes]
        self._contacts = {distance: contacts[distance] for distance in sorted((*live, *skipped))}
        self._silences = {distance: times for distance, times in self._silences.items() if distance in self._contacts}

    def mark_answered(self, position: int) -> None:
        """Note that a node has answered, which ends its backoff."""
        self._silences.pop(position ^ self._key, None)

    def mark_silent(self, position: int) -> None:
        """Note that a node did not answer. It is skipped for about as long as it has been silent."""
        distance = position ^ self._key
        now_s = self._now_s()
        if distance not in self._contacts or self._is_skipped(distance):
            return

        since_s = self._silences[distance].since_s if distance in self._silences else now_s
        silent_s = now_s - since_s
        if silent_s >= _FORGOTTEN_S:
            del self._contacts[distance]
            del self._silences[distance]
        else:
            backoff_s = min(max(silent_s, _MIN_BACKOFF_S), _MAX_BACKOFF_S)
            self._silences[distance] = _Silence(since_s, skipped_until_s=now_s + backoff_s)

    def nodes(self) -> list[tuple[int, T]]:
        """Return the position and contact of the nodes that are not being skipped, nearest first."""
        return [
            (distance ^ self._key, contact)
            for distance, contact in self._contacts.items()
            if not self._is_skipped(distance)
        ]

    def _is_skipped(self, distance: int) -> bool:
        return distance in self._silences and self._silences[distance].skipped_until_s > self._now_s()
