"""Builds parts, and merges them in a guarded sum."""

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.floats import Float32Codec
from swarm.vector.grid import Vector

LENGTH = 4096
CODEC = Float32Codec()
ME = PeerId("me")


def random_part(seed: int, length: float = 1.0, common: float = 0.0) -> Vector:
    """A random direction, mixed with the direction that all updates share."""
    own, shared = (np.random.default_rng(one).standard_normal(LENGTH) for one in (seed + 1, 0))
    mixed = own + common * shared
    return (length * mixed / np.linalg.norm(mixed)).astype(np.float32)


def make_guarded_sum(judge: Judge | None = None, weight: int = 8) -> GuardedSum:
    return GuardedSum(CODEC, judge or Judge(), weight, np.full(LENGTH, np.nan, np.float32))


def left_out_after_rounds(judge: Judge, rogue: float, rounds: int, common: float) -> frozenset[PeerId]:
    """The last of six peers gives its update times `rogue`. Returns the peers that are left out in the end."""
    left_out = frozenset[PeerId]()
    for round_number in range(rounds):
        updates = make_guarded_sum(judge)
        for number in range(6):
            x_n = random_part(100 * round_number + number, 1, common)
            data = CODEC.encode(x_n * np.float32(rogue) if number == 5 else x_n)
            updates.add_part(PeerId(f"p{number}"), data, 1)
        left_out = updates.merge().left_out
    return left_out
