"""Computes a chunk's mean from its signed inputs, with the same bits on every machine (`reduce.verified`).

The owner of a chunk and the voters that check it perform the same operations, so an honest owner's bytes always match.
A float sum depends on its order, so inputs are added in the order of the roster, however they have arrived. Only
operations that IEEE 754 rounds correctly are used. An owner with guards needs the sum for them too, and usually takes
its mean from `GuardedSum`, whose arithmetic must therefore stay that of `average`.

An *input* is a *part*, which is a chunk of one update, or a *sum*, which is the mean of another group of peers.

Shape letter: n elements of the chunk.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.net import wire
from swarm.vector.grid import Buffer, Vector


@dataclass(frozen=True)
class SignedInput:
    """One input of a mean, whose signature has been verified."""

    statement: wire.Sealed
    indices: frozenset[int]
    """The peers whose updates are in it."""
    bitmap: bytes
    """The same peers for a sum, and empty for a part."""
    digest: bytes
    data: Buffer
    factor: float = 1.0

    @property
    def is_sum(self) -> bool:
        return bool(self.bitmap)

    def listed(self) -> wire.ListedInput:
        """Return this input's entry in a mean's list."""
        return wire.ListedInput(self.statement, self.bitmap, self.factor)


def data_digest(data: Buffer) -> bytes:
    """Return the digest by which a list of inputs names a part, or any other bytes that have no contributors."""
    return result_digest(b"", data)


def in_roster_order(inputs: Iterable[SignedInput]) -> list[SignedInput]:
    return sorted(inputs, key=lambda signed_input: min(signed_input.indices))


def average(
    run: Run,
    roster: Roster,
    inputs: Sequence[SignedInput],
    sum_n: Vector,
    is_masked: Callable[[SignedInput], bool] = lambda signed_input: False,
) -> Vector:
    """Compute the weighted mean of some validated inputs in `sum_n`, and return it.

    If some of the inputs are masked, `sum_n` must already hold their unmasked and weighted sum.
    """
    is_first = not any(is_masked(signed_input) for signed_input in inputs)
    total_weight = 0
    for signed_input in in_roster_order(inputs):
        weight = sum(roster.weights[index] for index in signed_input.indices)
        total_weight += weight
        if not is_masked(signed_input):
            scale = weight * signed_input.factor
            run.codec.accumulate(signed_input.data, sum_n.size, scale, sum_n, is_first, is_checked=True)
            is_first = False
    return np.divide(sum_n, np.float32(total_weight), out=sum_n)


def add_carried_error(run: Run, mean_n: Vector, carried_error: Buffer) -> None:
    """Add the validated error that an auxiliary peer has kept from its earlier means to a mean, in place."""
    run.result_codec.accumulate(carried_error, mean_n.size, 1.0, mean_n, is_checked=True)


def apply_scale(mean_n: Vector, scale: float) -> None:
    """Scale a mean down in place."""
    if scale != 1:
        np.multiply(mean_n, np.float32(scale), out=mean_n)
