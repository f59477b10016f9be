"""Converts matrices to and from bitsandbytes' NF4 (arXiv 2305.14314): 4 bits a weight, and a float32 scale for 64.

Only the library's two operators are used. Its `Linear4bit` repacks weights on a CPU in evaluation mode, and cannot
train afterwards.
"""

import logging
import sys
from functools import cache
from typing import Any

import torch
from torch import Tensor

from peers.machine.adapter_memory import NF4_BLOCK

_OPERATORS: Any = torch.ops.bitsandbytes


@cache
def import_bitsandbytes() -> None:
    """Import bitsandbytes without its Hub kernel. Call this before anything else imports the library, as peft does.

    On some CPUs, a plain import fetches a kernel for inference from the hub, or complains that it cannot.
    """
    logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)
    modules: dict[str, Any] = sys.modules
    # An entry of None makes `import kernels` fail. The earlier entry, which may itself be None, is restored afterwards.
    earlier_entry = {"kernels": modules["kernels"]} if "kernels" in modules else {}
    modules["kernels"] = None
    try:
        __import__("bitsandbytes")
    finally:
        del modules["kernels"]
        modules.update(earlier_entry)


def quantise_nf4(weights_N: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes [N / 2] and the scales [N / 64] of weights, on their device. N must be a multiple of 64."""
    import_bitsandbytes()
    codes, scales = _OPERATORS.quantize_4bit(weights_N, NF4_BLOCK, "nf4", torch.uint8)
    return codes.flatten(), scales


def dequantise_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the weights [N / 64, 64] that codes and scales stand for."""
    return _OPERATORS.dequantize_4bit(codes.view(-1, 1), scales, NF4_BLOCK, "nf4", (len(scales), NF4_BLOCK), dtype)
