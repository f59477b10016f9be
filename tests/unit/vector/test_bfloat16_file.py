"""Vectors in a file of bfloat16."""

import os
from pathlib import Path

import numpy as np
import torch

from swarm.vector.bfloat16 import Bfloat16FileVector


def test_slices_come_back_as_torch_rounds_them_in_half_the_bytes(tmp_path: Path) -> None:
    values_N = np.random.default_rng(0).integers(2**32, size=100_000, dtype=np.uint32).view(np.float32)
    values_N[:4] = np.array([0x7FFFFFFF, 0xFFFFFFFF, 0x7F800000, 0x3F808000], np.uint32).view(np.float32)
    with (tmp_path / "file").open("w+b") as file:
        writer, reader = (Bfloat16FileVector(file.fileno(), values_N.size, tmp_path) for _ in range(2))
    writer[777:], writer[:777] = values_N[777:], values_N[:777]
    rounded_N = torch.from_numpy(values_N).bfloat16().float().numpy()
    assert np.array_equal(reader[:], rounded_N, equal_nan=True)
    assert np.array_equal(reader[5:9], rounded_N[5:9], equal_nan=True)
    assert os.stat(tmp_path / "file").st_size == 2 * values_N.size
