"""Keeps an owner's unfinished chunks in order, so that it can tell how far ahead of the first one a sender is."""

import itertools
from collections import deque


class ChunkQueue:
    """An owner's unfinished chunks, numbered in the order in which it took them on.

    Chunks may finish in any order, and every change takes constant time on average.
    """

    def __init__(self) -> None:
        self._positions: dict[int, int] = {}
        self._entries: deque[tuple[int, int]] = deque()
        """Pairs of position and chunk, in order. An outdated pair is removed only when it reaches the front."""
        self._next_position = 0

    def __len__(self) -> int:
        return len(self._positions)

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._positions

    def append(self, chunk: int) -> None:
        """Put a chunk at the end of the queue, moving it there if it is queued already."""
        self._positions[chunk] = self._next_position
        self._entries.append((self._next_position, chunk))
        self._next_position += 1

    def discard(self, chunk: int) -> None:
        """Remove a chunk if it is queued. The other chunks keep their positions."""
        self._positions.pop(chunk, None)

    def position(self, chunk: int) -> int:
        """Return a chunk's position, or 0 if it is not queued."""
        return self._positions.get(chunk, 0)

    def front(self, count: int) -> list[int]:
        """Return the unfinished chunks in the `count` positions that begin with the first unfinished one."""
        end = self.first_position + count
        entries = itertools.takewhile(lambda entry: entry[0] < end, self._entries)
        return [chunk for position, chunk in entries if self._positions.get(chunk) == position]

    @property
    def first_position(self) -> int:
        """The position of the first unfinished chunk, or 0 if there is none."""
        while self._entries:
            position, chunk = self._entries[0]
            if self._positions.get(chunk) == position:
                return position
            self._entries.popleft()
        return 0
