"""Finds the result that most opposes this peer's own update, so that a voter can check it in addition to its sample.

A mean that includes an update nearly always points its way. A result that points against it is therefore worth
recomputing, although that is no proof. This costs no traffic, and lets every voter that trains catch a crude forgery
at once, instead of with the probability of its sample.

Shape letter: n elements of a chunk.
"""

import math

from swarm.chain.run import Run
from swarm.vector.grid import Buffer, Vector, sum_of_squares
from swarm.vector.threads import on_loop

_OPPOSED_COSINE = -0.1
"""Unrelated vectors, such as those of a chunk that this peer has not trained, stay well above this."""


class OpposedResults:
    """The results of one attempt that point against this peer's update. `compare` may run in threads."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._cosines: dict[int, float] = {}

    def compare(self, chunk: int, result: Buffer, update_n: Vector) -> None:
        """Compare a validated result with the chunk of this peer's update that is said to be in it."""
        codec = self._run.result_codec
        product = codec.inner_product(result, update_n)
        if product >= 0:
            return

        result_squares, _ = codec.squares_and_sample(result, update_n.size, stride=update_n.size)
        norms = math.sqrt(result_squares * sum_of_squares(update_n))
        if norms > 0 and product / norms < _OPPOSED_COSINE:
            on_loop(self._cosines.__setitem__, chunk, product / norms)

    @property
    def most_opposed(self) -> int | None:
        """The chunk whose result opposes the update most, or None if none does."""
        return min(self._cosines, key=lambda chunk: (self._cosines[chunk], chunk), default=None)
