"""Times matrix products on an accelerator, to find the precisions that it offers but computes slowly.

A card's generation does not tell. GTX 16 cards, for example, have the compute capability of a T4 without its tensor
cores, and multiply several times as fast in float32 as in fp16.
"""

import math
from collections.abc import Sequence

import torch

from swarm.clock import process_s

_MATRIX_SIZE = 1024
_PRODUCTS_PER_TIMING = 8
_TIMINGS = 5
_MAX_TIME_RATIO = 1.5
"""How much longer than float32 a half precision may take. It also saves memory and traffic, which a product hides."""


def find_slow_dtypes(kind: str, half_dtypes: Sequence[torch.dtype]) -> list[torch.dtype]:
    """Return those of the types in which this process's accelerator multiplies clearly slower than in float32."""
    if not half_dtypes:
        return []

    # Only the best time counts, since the first one loads kernels, and other programs may interrupt any. The types take
    # turns, because an idle card raises its clock only gradually.
    best_s = dict.fromkeys((torch.float32, *half_dtypes), math.inf)
    for _ in range(_TIMINGS):
        for dtype in best_s:
            best_s[dtype] = min(best_s[dtype], _time_products(kind, dtype))
    return [dtype for dtype in half_dtypes if best_s[dtype] > _MAX_TIME_RATIO * best_s[torch.float32]]


def _time_products(kind: str, dtype: torch.dtype) -> float:
    matrix_NN = torch.zeros(_MATRIX_SIZE, _MATRIX_SIZE, dtype=dtype, device=kind)
    torch.accelerator.synchronize()

    began_s = process_s()
    for _ in range(_PRODUCTS_PER_TIMING):
        matrix_NN.mm(matrix_NN)
    torch.accelerator.synchronize()
    return process_s() - began_s
