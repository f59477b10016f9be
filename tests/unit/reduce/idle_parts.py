"""Merges parts of which some are all zeros."""

from collections.abc import Sequence

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import Merged
from swarm.reduce.judge import Judge
from swarm.vector.grid import Vector
from tests.unit.reduce.guarded_sums import CODEC, LENGTH, make_guarded_sum

ZEROS = np.zeros(LENGTH, np.float32)


def merge_parts(judge: Judge, parts: Sequence[Vector], private: int | None = None) -> Merged:
    updates = make_guarded_sum(judge, len(parts))
    for number, x_n in enumerate(parts):
        updates.add_part(PeerId(f"p{number}"), CODEC.encode(x_n), 1, may_be_noise=number == private)
    return updates.merge()


def ever_left_out(parts: Sequence[Vector], judge: Judge | None = None) -> set[PeerId]:
    judge = judge or Judge()
    return {peer for _ in range(20) for peer in merge_parts(judge, parts).left_out}
