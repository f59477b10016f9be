"""Helpers that the benchmarks of the trainer's step share.

They provide random weights and tokens, time work on a device, limit the process's memory, and measure the copies
between the host and an accelerator.
"""

import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import msgspec
import psutil
import torch
from torch import Tensor

from benchmarks.harness import available_memory_bytes
from peers.machine.accelerator import Device
from peers.machine.device import cause_of, keep_within_free, peak_bytes, wait_for
from peers.training.copies import DeviceCopier, Upload
from swarm.clock import process_s
from swarm.vector import corrected

BOUNDARY = 0
"""The token that separates documents."""
_MEAN_DOCUMENT_TOKENS = 500
_MAX_FREE_MEMORY_SHARE = 0.9
"""The share of free memory that a CPU benchmark may take, so that an allocation fails before the kernel kills it."""
_MAX_COPY_BYTES = 2**28
_COPY_MEASURED_S = 0.3
_PIECE_ELEMENTS = 2**22


@torch.no_grad()
def fill_weights(model: Any, kind: str) -> None:
    """Fill a model with random weights that are the same in every memory mode.

    The values are drawn piece by piece on the device of this `kind`, because a CPU would be slow.
    """
    torch.manual_seed(0)
    for name, parameter in model.named_parameters():
        if parameter.ndim < 2:
            parameter.fill_(0.0 if name.endswith("bias") else 1.0)
            continue

        for start in range(0, parameter.numel(), _PIECE_ELEMENTS):
            piece = slice(start, min(start + _PIECE_ELEMENTS, parameter.numel()))
            values_n = torch.empty(piece.stop - start, device=kind).normal_(std=0.02)
            if corrected.correction_of(parameter) is None:
                # The parameter is an ordinary tensor. Otherwise it has a correction that adds precision to its 16 bits.
                parameter.view(-1)[piece].copy_(values_n)
            else:
                corrected.assign(parameter, values_n, piece)


def random_documents(model: Any, rows: int, length: int) -> torch.Tensor:
    """Return random tokens [rows, length + 1] from the model's whole vocabulary, with `BOUNDARY` between documents."""
    generator = torch.Generator().manual_seed(0)
    vocabulary_size = len(model.get_input_embeddings().weight)
    tokens_BL = torch.randint(1, vocabulary_size, (rows, length + 1), generator=generator)
    is_boundary_BL = torch.rand(tokens_BL.shape, generator=generator) < 1 / _MEAN_DOCUMENT_TOKENS
    return tokens_BL.masked_fill(is_boundary_BL, BOUNDARY)


def reset_peak(device: Device) -> None:
    """Reset the device's peak memory counter, if it has one."""
    if peak_bytes(device) is not None:
        torch.accelerator.reset_peak_memory_stats()


def measure_seconds(
    work: Callable[[], object],
    device: Device,
    min_s: float,
    progress: Callable[[int, float], None] = lambda count, mean_s: None,
) -> float:
    """Repeat `work` for at least `min_s`, and return its mean duration.

    After each repetition, `progress` is called with the count and the mean so far.
    """
    wait_for(device)
    began_s = process_s()
    count = 0
    while True:
        work()
        wait_for(device)
        count += 1
        elapsed_s = process_s() - began_s
        progress(count, elapsed_s / count)
        if elapsed_s >= min_s:
            return elapsed_s / count


def limit_memory(device: Device) -> None:
    """Limit this process to the device's free memory, so that running out raises an error even on a CPU."""
    if device.kind != "cpu":
        keep_within_free(device)
        return
    if sys.platform != "linux":  # only Linux applies this limit to mapped memory
        return

    import resource  # Windows has no such module.

    used_bytes = psutil.Process().memory_info().data
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    soft_limit = used_bytes + int(_MAX_FREE_MEMORY_SHARE * available_memory_bytes())
    resource.setrlimit(resource.RLIMIT_DATA, (soft_limit, hard_limit))


class Speed(msgspec.Struct, frozen=True, kw_only=True):
    """The speed of copies in both directions, in 10^9 bytes per second."""

    up_gb_s: float
    """From the host to the device."""
    down_gb_s: float


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """The speed of large copies between the host and a device, measured in one direction at a time."""

    pageable: Speed
    pinned: Speed | None
    refusal: str = ""
    """Why pinned memory was refused. Empty if it was not."""


def measure_link(device: Device) -> Link:
    """Measure copies between the host and a device, from pageable memory and then from pinned memory."""
    host_N = torch.ones(min(_MAX_COPY_BYTES, device.memory_bytes // 16), dtype=torch.uint8)
    pageable = _measure_copies(host_N, device)
    try:
        host_N = host_N.pin_memory()
    except RuntimeError as error:
        return Link(pageable=pageable, pinned=None, refusal=cause_of(error))
    return Link(pageable=pageable, pinned=_measure_copies(host_N, device))


def _measure_copies(host_N: Tensor, device: Device) -> Speed:
    device_N = host_N.to(device.kind, copy=True)
    up_s = measure_seconds(lambda: device_N.copy_(host_N, non_blocking=True), device, _COPY_MEASURED_S)
    down_s = measure_seconds(lambda: host_N.copy_(device_N, non_blocking=True), device, _COPY_MEASURED_S)
    return Speed(up_gb_s=host_N.nbytes / up_s / 1e9, down_gb_s=host_N.nbytes / down_s / 1e9)


@contextmanager
def without_copies() -> Generator[None]:
    """Turn off the copies of the streamed mode, which keeps the model on the host, to time its passes without them.

    The passes then compute on random weights that the device generates, so their results are meaningless. Timing the
    copies with device events instead would miss the time that the host spends staging them while the device is idle.
    """

    def upload(copier: DeviceCopier, sources: Sequence[Tensor]) -> Upload:
        # Zeros would be faster than real weights, because a GPU then draws less power.
        tensors = (torch.empty(source.shape, dtype=source.dtype, device=copier.kind) for source in sources)
        return Upload([tensor.uniform_(-0.03, 0.03) for tensor in tensors])

    def download(copier: DeviceCopier, source: Tensor, target: Tensor) -> None:
        """Leave the target unchanged."""

    with patch.object(DeviceCopier, "upload", upload), patch.object(DeviceCopier, "download", download):
        yield
