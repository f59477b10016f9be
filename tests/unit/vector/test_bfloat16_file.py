"""A vector that is read and written as float32, but is stored in a file as bfloat16."""

from pathlib import Path

import numpy as np
import torch

from swarm.vector.bfloat16 import Bfloat16FileVector
from tests.unit.vector.arrays import floats_from_bits


def test_slices_come_back_as_torch_rounds_them_in_half_the_bytes(tmp_path: Path) -> None:
    # The values are random bit patterns, which begin with two NaNs, infinity, and a tie between two bfloat16 values.
    values = np.random.default_rng(0).integers(2**32, size=100_000, dtype=np.uint32).view(np.float32)
    values[:4] = floats_from_bits(0x7FFFFFFF, 0xFFFFFFFF, 0x7F800000, 0x3F808000)
    path = tmp_path / "file"
    with path.open("w+b") as file:
        writer = Bfloat16FileVector(file.fileno(), values.size, tmp_path)
        reader = Bfloat16FileVector(file.fileno(), values.size, tmp_path)

    writer[777:] = values[777:]
    writer[:777] = values[:777]

    expected = torch.from_numpy(values).bfloat16().float().numpy()
    assert np.array_equal(reader[:], expected, equal_nan=True)
    assert np.array_equal(reader[5:9], expected[5:9], equal_nan=True)
    assert path.stat().st_size == values.nbytes // 2
