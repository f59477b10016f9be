"""Makes bfloat16 products on a CPU as a GPU does: bfloat16 operands, sums in float32, and one rounding at the end.

Torch's own kernels compute the same, but take up to nine times as long on a CPU without a unit for bfloat16.
"""

import warnings
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel


@contextmanager
def quick_bfloat16() -> Generator[None]:
    """Products of other types stay as they are."""
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):  # torch warns of every kernel that is replaced
        for name in ("mm", "addmm", "bmm", "baddbmm"):
            library.impl(name, partial(_widened, getattr(torch.ops.aten, name).out), "CPU")
    with sdpa_kernel(SDPBackend.MATH):
        yield
    del library  # torch's kernels come back


def _widened(product: Callable[..., Tensor], *operands: Tensor, **factors: float) -> Tensor:
    dtype = operands[0].dtype
    wide = [operand.float() if dtype == torch.bfloat16 else operand for operand in operands]
    return product(*wide, **factors, out=wide[0].new_empty(0)).to(dtype)
