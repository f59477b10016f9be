"""Helpers that draw random parts and merge them in a guarded sum.

A part is one chunk of a peer's update. A guarded sum averages the parts of a chunk, but clips those that are too long,
and leaves out peers that its `Judge` has found faulty. The senders are named "p0", "p1" and so on.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import GuardedSum, Merged
from swarm.reduce.judge import Judge
from swarm.vector.floats import Float32Codec
from swarm.vector.grid import Vector

LENGTH = 4096
CODEC = Float32Codec()
OWNER = PeerId("me")
"""The peer that computes the sum."""
ZEROS = np.zeros(LENGTH, np.float32)


def random_part(seed: int, length: float = 1.0, common: float = 0.0) -> Vector:
    """Return a random vector of norm `length`. The larger `common` is, the more such parts point the same way."""
    own_n = np.random.default_rng(seed + 1).standard_normal(LENGTH)
    shared_n = np.random.default_rng(0).standard_normal(LENGTH)
    mixed_n = own_n + common * shared_n
    return (length * mixed_n / np.linalg.norm(mixed_n)).astype(np.float32)


def make_guarded_sum(judge: Judge | None = None, roster_weight: int = 8) -> GuardedSum:
    """Return an empty sum. Its buffer is filled with NaN, so that reading it before writing would show."""
    allocate = partial(np.full, fill_value=np.nan, dtype=np.float32)
    return GuardedSum(CODEC, judge or Judge(), roster_weight, LENGTH, allocate=allocate)


def merge_parts(judge: Judge, parts: Sequence[Vector], noisy_peer: int | None = None) -> Merged:
    """Merge equally weighted parts. The peer at index `noisy_peer` has declared that it adds noise for privacy."""
    guarded_sum = make_guarded_sum(judge, roster_weight=len(parts))
    for index, part_n in enumerate(parts):
        guarded_sum.add_part(PeerId(f"p{index}"), CODEC.encode(part_n), weight=1, may_be_noise=index == noisy_peer)
    return guarded_sum.merge()


def ever_left_out(parts: Sequence[Vector], judge: Judge | None = None) -> set[PeerId]:
    """Merge the same parts 20 times, so that evidence adds up, and return all peers that were left out of a mean."""
    judge = judge or Judge()
    left_out = set[PeerId]()
    for _ in range(20):
        left_out |= merge_parts(judge, parts).left_out
    return left_out


def left_out_after_rounds(judge: Judge, *, p5_factor: float, rounds: int, common: float) -> frozenset[PeerId]:
    """Return who is left out in the last of some rounds of six peers, of which "p5" multiplies its parts."""
    left_out = frozenset[PeerId]()
    for round_number in range(rounds):
        parts = [random_part(100 * round_number + index, common=common) for index in range(6)]
        parts[5] *= np.float32(p5_factor)
        guarded_sum = make_guarded_sum(judge)
        for index, part_n in enumerate(parts):
            guarded_sum.add_part(PeerId(f"p{index}"), CODEC.encode(part_n), weight=1)
        left_out = guarded_sum.merge().left_out
    return left_out
