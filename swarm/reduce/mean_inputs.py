"""Describes the inputs of one chunk's guarded mean (`guarded_sum.py`), and takes medians over them.

An input is either one peer's update, or the mean that a whole group of peers has already made of theirs. The guards
compare inputs by their *length*, which for a single update is its Euclidean norm. Averaging makes a group's mean
shorter than the updates in it, so its length is instead the mean norm of those updates, which its sender states.

Shape letters: n elements of the chunk, s elements of a sample.
"""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.magnitudes import Pattern, sample_stride
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, sum_of_squares
from swarm.vector.threads import scratch

InputKey = PeerId | int
"""Identifies an input: a single update by its peer, and a group's mean by a serial number."""


@dataclass(frozen=True, kw_only=True)
class MeanInput:
    """One input of a guarded mean, which is a single update or a group's mean."""

    author: PeerId | None
    """The peer that trained this update. A group's mean has no single author."""
    peers: Collection[PeerId]
    """All peers whose updates are in this input."""
    values: Vector | Buffer
    """The encoded values, or the unquantised values of this peer's own update."""
    weight: int
    """Its weight in the mean."""
    votes: int
    """Its weight in medians. Unlike `weight`, this does not grow with the tokens that its peers claim."""
    norm: float
    """The Euclidean norm of `values`."""
    length: float
    """A single update's norm, or the mean norm of a group's updates."""
    peak: float
    """The length that it would have if it were as large as the largest recent chunk from the same peers."""
    may_be_noise: bool = False
    """Whether its author adds noise for differential privacy."""
    pattern: Pattern | None = None
    """Where its values are large and small. This is measured only for single updates without noise."""
    factor: float = 1.0
    """The factor by which the guards have scaled it down, in addition to its weight."""


def decode_values(codec: Codec, values: Vector | Buffer, elements: int) -> Vector:
    """Return values as floats. Encoded ones go to this thread's scratch buffer, which the next call overwrites."""
    if isinstance(values, np.ndarray):
        return values
    values_n = scratch(elements)
    codec.decode_into(values, values_n, is_checked=True)
    return values_n


def inner_product(codec: Codec, values: Vector | Buffer, along_n: Vector) -> float:
    """Return the inner product of some values, encoded or not, with a vector."""
    if isinstance(values, np.ndarray):
        return float(np.dot(values, along_n))
    return codec.inner_product(values, along_n)


def norm_and_sample(codec: Codec, values: Vector | Buffer, elements: int) -> tuple[float, Vector]:
    """Return the Euclidean norm of some values, encoded or not, and the sample from which their `Pattern` is made."""
    stride = sample_stride(elements)
    if isinstance(values, np.ndarray):
        return math.sqrt(sum_of_squares(values)), values[::stride]
    squares, sample_s = codec.squares_and_sample(values, elements, stride)
    return math.sqrt(squares), sample_s


def median_length(inputs: Iterable[MeanInput]) -> float:
    """Return the median of the inputs' lengths."""
    return median_by_votes(inputs, lambda mean_input: mean_input.length)


def median_by_votes(inputs: Iterable[MeanInput], measure: Callable[[MeanInput], float]) -> float:
    """Return the median of a measure of the inputs, in which each input counts as many times as it has votes."""
    ranked = sorted((measure(mean_input), mean_input.votes, mean_input.weight) for mean_input in inputs)
    half_votes = sum(votes for _, votes, _ in ranked) / 2
    half_weight = sum(weight for _, _, weight in ranked) / 2

    votes_so_far = 0
    weight_so_far = 0
    for value, votes, weight in ranked:
        votes_so_far += votes
        weight_so_far += weight
        # Weight only breaks a tie in votes, so that one laptop does not set the limit for the one GPU beside it.
        if (votes_so_far, weight_so_far) >= (half_votes, half_weight):
            return value
    return 0.0
