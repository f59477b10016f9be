"""Chunks kept in int8: each value comes back within a hundredth."""

import numpy as np
import pytest

from swarm.errors import ProtocolError
from swarm.vector.grid import Grid
from swarm.vector.kept import Kept

GRID = Grid(700, 256)


def test_chunks_come_back_in_any_order_and_a_later_one_replaces_the_first() -> None:
    kept, random = Kept.zeros(GRID), np.random.default_rng(1)
    values = [random.standard_normal(GRID.length(chunk)).astype(np.float32) for chunk in range(GRID.chunks)]
    for chunk in (2, 0, 1):
        kept.put(chunk, values[chunk])
    kept.put(0, -values[0])
    for chunk, sign in enumerate((-1, 1, 1)):
        np.testing.assert_allclose(kept.get(chunk), sign * values[chunk], atol=np.abs(values[chunk]).max() / 100)


def test_a_chunk_that_is_not_there_is_zeros() -> None:
    kept = Kept.zeros(GRID)
    assert 2 not in kept and kept.get(2).tolist() == [0.0] * GRID.length(2)


def test_codes_that_no_encoder_makes_are_refused() -> None:
    kept = Kept.zeros(GRID)
    with pytest.raises(ProtocolError):
        kept.put_codes(0, b"\xff" * len(kept.codes(0)))
    with pytest.raises(ProtocolError):
        kept.put_codes(0, bytes(3))
