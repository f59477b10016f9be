"""Divides the pieces of a download among the peers that supply it (sources), according to their speed.

A source *owes* the pieces that it has been asked for and has not sent yet. `sources.py` does the sending and receiving.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from swarm.identity.peer_id import PeerId

WINDOW_S = 1.0
"""A source is asked for as many pieces ahead as it sends in this time, within the two limits below."""
MIN_WINDOW = 2
MAX_WINDOW = 32
_MAX_SOURCES_PER_PIECE = 2
"""The most sources that are asked for the same piece at a time."""
_NEWEST_WEIGHT = 0.3
"""The weight of the newest piece in a source's moving average of the time per piece."""
_ASSUMED_PIECE_S = 1.0
"""The time per piece that is assumed for a source that has sent none yet, when it might take over another's piece."""


@dataclass
class _SourceQueue:
    """The pieces that one source owes, and its speed."""

    owed: list[int] = field(default_factory=list[int])
    """The outstanding pieces, in the order in which they were requested."""
    piece_s: float | None = None
    """The moving average of the time per piece, or None before the first one."""
    waiting_since_s: float = 0.0
    """When its last piece arrived, or when it was asked while it owed none."""


class PieceScheduler:
    """Decides which source is asked for which missing piece. It does no I/O, and takes the time as an argument.

    Every source owes a window of pieces, about a second's worth at the rate that it has shown, so its link never waits
    for the next request. Once every piece has been requested, a source with spare capacity takes over the piece that a
    slower one would send last, and the first copy to arrive counts. A slow or silent source therefore cannot delay the
    download, and at most the pieces that it owes are sent twice.
    """

    def __init__(self, missing: Iterable[int]) -> None:
        self._missing = dict.fromkeys(missing)
        self._unrequested = list(reversed(list(self._missing)))
        """The pieces that no source owes, as a stack with the next one at the end."""
        self._queues: dict[PeerId, _SourceQueue] = {}

    @property
    def missing_count(self) -> int:
        """The number of pieces that have not arrived yet."""
        return len(self._missing)

    def owed_by(self, source: PeerId) -> tuple[int, ...]:
        """Return the pieces that a source owes, in order."""
        queue = self._queues.get(source)
        return () if queue is None else tuple(queue.owed)

    def ask(self, source: PeerId, now_s: float) -> tuple[int, ...]:
        """Return the pieces to request from a source now, and count them as requested."""
        queue = self._queues.setdefault(source, _SourceQueue(waiting_since_s=now_s))
        if not queue.owed:
            queue.waiting_since_s = now_s

        capacity = _window(queue.piece_s) - len(queue.owed)
        pieces = [self._unrequested.pop() for _ in range(min(capacity, len(self._unrequested)))]
        if not pieces and capacity > 0:
            pieces = self._take_over(source, queue, now_s)
        queue.owed += pieces
        return tuple(pieces)

    def is_missing(self, index: int) -> bool:
        return index in self._missing

    def note_arrival(self, source: PeerId, index: int, now_s: float) -> bool:
        """Note a verified piece from a source that owed it, and return whether it is the first copy."""
        queue = self._queues[source]
        queue.owed.remove(index)
        took_s = now_s - queue.waiting_since_s
        if queue.piece_s is None:
            queue.piece_s = took_s
        else:
            queue.piece_s += _NEWEST_WEIGHT * (took_s - queue.piece_s)
        queue.waiting_since_s = now_s

        is_first = index in self._missing
        self._missing.pop(index, None)
        return is_first

    def leave(self, source: PeerId) -> None:
        """Forget a lost source. The pieces that nobody else owes will be requested again."""
        queue = self._queues.pop(source, None)
        if queue is None:
            return
        for index in reversed(queue.owed):
            if index in self._missing and not self._count_sources(index):
                self._unrequested.append(index)

    def _count_sources(self, index: int) -> int:
        """Return the number of sources that owe a piece."""
        return sum(index in queue.owed for queue in self._queues.values())

    def _take_over(self, source: PeerId, queue: _SourceQueue, now_s: float) -> list[int]:
        """Return the piece that other sources would send last, if `source` would be quicker, or else none."""
        candidates: list[tuple[float, int]] = []  # The seconds until a piece is expected, and its index.
        for other, other_queue in self._queues.items():
            if other == source:
                continue
            # A source that has been silent for longer than its pieces usually take counts as that slow.
            silent_s = now_s - other_queue.waiting_since_s
            piece_s = float("inf") if other_queue.piece_s is None else max(other_queue.piece_s, silent_s)
            for position, index in enumerate(other_queue.owed, start=1):
                if (
                    index in self._missing
                    and self._count_sources(index) < _MAX_SOURCES_PER_PIECE
                    and index not in queue.owed
                ):
                    candidates.append((position * piece_s, index))
        if not candidates:
            return []

        expected_s, index = max(candidates)
        own_s = (len(queue.owed) + 1) * (queue.piece_s or _ASSUMED_PIECE_S)
        return [index] if expected_s > own_s else []


def _window(piece_s: float | None) -> int:
    """Return how many pieces a source with this time per piece should owe."""
    if piece_s is None:
        return MIN_WINDOW
    if piece_s * MAX_WINDOW <= WINDOW_S:
        return MAX_WINDOW
    return max(MIN_WINDOW, 1 + int(WINDOW_S / piece_s))
