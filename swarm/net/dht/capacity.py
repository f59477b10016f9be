"""Limits the entries at a DHT node to as many bytes as one answer can carry, without dropping known peers.

A passport costs a volunteer nothing, and an answer that is too long never arrives. So a flood of new identities is
refused, while known peers can still renew their entries. Expired entries make room. `node.py` checks the content of
entries.
"""

from collections.abc import Callable

from swarm.identity.peer_id import PeerId

_STEP_BYTES = 256
_SLACK_BYTES = 64


class Room:
    """The room at one node.

    An entry counts with some space to grow, because the numbers in it do. Otherwise a flood could keep it out later.
    """

    def __init__(self, most_bytes: int, now_s: Callable[[], float]) -> None:
        self._most_bytes = most_bytes
        self._now_s = now_s
        self._kept: dict[PeerId, tuple[int, float]] = {}
        """By peer, the size of its longest entry in bytes, and when its last entry expires."""
        self._bytes = 0

    def takes(self, peer: PeerId, size: int, expires_s: float) -> bool:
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
