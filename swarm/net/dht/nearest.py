"""The nodes nearest to a key of a Kademlia network, as far as one node knows them.

Every answer names nodes near the key, so repeated look-ups need no search. Silent nodes are skipped for a short time,
and forgotten only late: after an outage of this node's own link, all others seem silent.
"""

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

T = TypeVar("T")

_SHORTEST_S = 10.0
_LONGEST_S = 30.0
_FORGOTTEN_S = 600.0
"""A node that has been silent for so long is forgotten."""


class Nearest(Generic[T]):
    """At most `most` nodes that answer, each with a way to reach it, and as many silent nodes."""

    def __init__(self, key: int, most: int, now_s: Callable[[], float]) -> None:
        self._key = key
        self._most = most
        self._now_s = now_s
        self._ways: dict[int, T] = {}
        """Ways to reach the nodes, by distance, nearest first."""
        self._silences: dict[int, tuple[float, float]] = {}
        """By distance, since when a node has been silent, and until when it is skipped."""

    def hear(self, nodes: Iterable[tuple[int, T]]) -> None:
        ways = self._ways | {node ^ self._key: way for node, way in nodes}
        near = sorted(ways)
        heard = [distance for distance in near if not self._is_silent(distance)][: self._most]
        silent = [distance for distance in near if self._is_silent(distance)][: self._most]
        self._ways = {distance: ways[distance] for distance in sorted((*heard, *silent))}
        self._silences = {distance: silence for distance, silence in self._silences.items() if distance in self._ways}

    def answered(self, node: int) -> None:
        self._silences.pop(node ^ self._key, None)

    def lose(self, node: int) -> None:
        """Notes that a node did not answer."""
        distance, now_s = node ^ self._key, self._now_s()
        if distance not in self._ways or self._is_silent(distance):
            return
        since_s, _ = self._silences.get(distance, (now_s, now_s))
        if now_s - since_s >= _FORGOTTEN_S:
            del self._ways[distance], self._silences[distance]
        else:
            self._silences[distance] = (since_s, now_s + min(max(now_s - since_s, _SHORTEST_S), _LONGEST_S))

    def nodes(self) -> list[tuple[int, T]]:
        """The nodes that are not skipped now, nearest first."""
        return [(distance ^ self._key, way) for distance, way in self._ways.items() if not self._is_silent(distance)]

    def _is_silent(self, distance: int) -> bool:
        return distance in self._silences and self._silences[distance][1] > self._now_s()
