"""Holds a matrix in bitsandbytes' NF4 (arXiv 2305.14314): four bits a weight, and a float32 scale for each 64.

Only the library's two operators are used. Its `Linear4bit` repacks weights on a CPU in evaluation mode, and cannot
train afterwards.
"""

import logging
import sys
from functools import cache
from typing import Any

import torch
from torch import Tensor

from peers.machine.step_memory import NF4_BLOCK

_OPERATORS: Any = torch.ops.bitsandbytes


@cache
def import_bitsandbytes() -> None:
    """Call it before anything else imports the library, as peft does.

    On some CPUs that import fetches a kernel for inference from the hub, or complains that it cannot.
    """
    logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)
    modules: dict[str, Any] = sys.modules
    before = {"kernels": modules["kernels"]} if "kernels" in modules else {}  # None if it is already hidden
    modules["kernels"] = None
    try:
        __import__("bitsandbytes")
    finally:
        del modules["kernels"]
        modules.update(before)


def quantise_nf4(weights_N: Tensor) -> tuple[Tensor, Tensor]:
    """Codes [N / 2] and scales [N / 64], on the weights' device. N is a multiple of 64."""
    import_bitsandbytes()
    codes, scales = _OPERATORS.quantize_4bit(weights_N, NF4_BLOCK, "nf4", torch.uint8)
    return codes.flatten(), scales


def dequantise_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Weights [N / 64, 64]."""
    return _OPERATORS.dequantize_4bit(codes.view(-1, 1), scales, NF4_BLOCK, "nf4", (len(scales), NF4_BLOCK), dtype)
