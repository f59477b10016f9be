"""The memory of one state: its base and its outer-optimiser vectors.

The next state takes over the memory of each vector, unless other code still refers to the array. So code that reads a
state while other tasks run must hold its arrays (`all`), and not just its head. A slice or a view of an array does as
well.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from swarm.vector.grid import Vector

_UNSEEN = 2
"""References to an array that no other code holds: the list's, and the one of the call that counts them."""


@dataclass(frozen=True)
class Memory:
    """The vectors that a step reads and writes: base first, float32 [N] each. A vector may be the same in both."""

    before: Sequence[Vector]
    after: Sequence[Vector]


class StateVectors:
    """The base, then the outer vectors, float32 [N] each."""

    def __init__(self, *vectors: Vector) -> None:
        self._vectors: list[Vector | None] = list(vectors)

    @property
    def is_whole(self) -> bool:
        """False once the next state has taken over the memory of a vector."""
        return all(vector_N is not None for vector_N in self._vectors)

    @property
    def all(self) -> tuple[Vector, ...]:
        found = tuple(vector_N for vector_N in self._vectors if vector_N is not None)
        assert len(found) == len(self._vectors), "the next state lies in this memory by now"
        return found

    @property
    def base_N(self) -> Vector:
        base_N = self._vectors[0]
        assert base_N is not None, "the next base lies in this memory by now"
        return base_N

    def move_base(self, from_N: Vector, to_N: Vector) -> None:
        """Notes that the same base now lies in `to_N`, unless the next state has taken over its memory."""
        if self._vectors[0] is from_N:
            self._vectors[0] = to_N

    def beside(self) -> Memory:
        """Memory for a step that leaves this state as it is."""
        return Memory(self.all, [np.empty_like(vector_N) for vector_N in self.all])

    def hand_on(self, *, is_base_read: bool) -> Memory:
        """Memory for a step after which this state is not used any more.

        Args:
            is_base_read: whether another process may still read the base, which is then not overwritten.
        """
        before: list[Vector] = []
        after: list[Vector] = []
        for number in range(len(self._vectors)):
            is_free = sys.getrefcount(self._vectors[number]) <= _UNSEEN and not (is_base_read and number == 0)
            vector_N = self._vectors[number]
            assert vector_N is not None, "the next state lies in this memory by now"
            if is_free and _owns_memory(vector_N):
                self._vectors[number] = None
                after.append(vector_N)
            else:
                after.append(np.empty_like(vector_N))
            before.append(vector_N)
        return Memory(before, after)


def _owns_memory(vector_N: Vector) -> bool:
    """Whether every other array on the same memory holds a reference to this one."""
    return vector_N.flags.writeable and not isinstance(vector_N.base, np.ndarray)
