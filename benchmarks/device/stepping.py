"""Parts of the benches of the trainer's step: weights, tokens, timing, limits on memory, and copies to the device."""

import resource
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
_DOCUMENT_TOKENS = 500
"""The mean length of a document."""
_OF_FREE_MEMORY = 0.9
"""Share of the free memory that a bench on the CPU may take. Beyond it an allocation fails, before the kernel ends the
bench.
"""
_MAX_BYTES = 2**28
_MEASURED_S = 0.3
_PIECE_ELEMENTS = 2**22


@torch.no_grad()
def fill_weights(model: Any, kind: str) -> None:
    """Gives a model the same random weights in every mode, piece by piece. The device draws them: a CPU is slow."""
    torch.manual_seed(0)
    for name, parameter in model.named_parameters():
        if parameter.ndim < 2:
            parameter.fill_(0.0 if name.endswith("bias") else 1.0)
            continue
        for first in range(0, parameter.numel(), _PIECE_ELEMENTS):
            part = slice(first, min(first + _PIECE_ELEMENTS, parameter.numel()))
            values_n = torch.empty(part.stop - first, device=kind).normal_(std=0.02)
            if corrected.correction_of(parameter) is None:
                parameter.view(-1)[part].copy_(values_n)
            else:
                corrected.assign(parameter, values_n, part)


def random_documents(model: Any, rows: int, length: int) -> torch.Tensor:
    """Random tokens [rows, length + 1] of the model's whole vocabulary, with `BOUNDARY` between documents."""
    generator = torch.Generator().manual_seed(0)
    tokens_BL = torch.randint(1, len(model.get_input_embeddings().weight), (rows, length + 1), generator=generator)
    return tokens_BL.masked_fill(torch.rand(tokens_BL.shape, generator=generator) < 1 / _DOCUMENT_TOKENS, BOUNDARY)


def reset_peak(device: Device) -> None:
    if peak_bytes(device) is not None:
        torch.accelerator.reset_peak_memory_stats()


def measure_seconds(
    work: Callable[[], object],
    device: Device,
    least_s: float,
    progress: Callable[[int, float], None] = lambda count, mean_s: None,
) -> float:
    """The mean time of work that is repeated for `least_s`. `progress` gets the count and the mean so far."""
    wait_for(device)
    began_s, count = process_s(), 0
    while True:
        work()
        wait_for(device)
        count += 1
        elapsed_s = process_s() - began_s
        progress(count, elapsed_s / count)
        if elapsed_s >= least_s:
            return elapsed_s / count


def limit_memory(device: Device) -> None:
    """Limits this process to the free memory of a device. Then running out raises an error, also on a CPU."""
    if device.kind != "cpu":
        keep_within_free(device)
        return
    if sys.platform != "linux":  # only Linux applies this limit to mapped memory
        return
    held = psutil.Process().memory_info().data
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (held + int(_OF_FREE_MEMORY * available_memory_bytes()), hard))


class Speed(msgspec.Struct, frozen=True, kw_only=True):
    up_gb_s: float
    """From the host to the device, in 10^9 bytes a second."""
    down_gb_s: float


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """Large copies, one direction at a time."""

    pageable: Speed
    pinned: Speed | None
    refusal: str = ""
    """The cause, if pinned memory was refused."""


def measure_link(device: Device) -> Link:
    host_N = torch.ones(min(_MAX_BYTES, device.memory_bytes // 16), dtype=torch.uint8)
    pageable = _speed(host_N, device)
    try:
        host_N = host_N.pin_memory()
    except RuntimeError as error:
        return Link(pageable=pageable, pinned=None, refusal=cause_of(error))
    return Link(pageable=pageable, pinned=_speed(host_N, device))


def _speed(host_N: Tensor, device: Device) -> Speed:
    there_N = host_N.to(device.kind, copy=True)
    up_s = measure_seconds(lambda: there_N.copy_(host_N, non_blocking=True), device, _MEASURED_S)
    down_s = measure_seconds(lambda: host_N.copy_(there_N, non_blocking=True), device, _MEASURED_S)
    return Speed(up_gb_s=host_N.nbytes / up_s / 1e9, down_gb_s=host_N.nbytes / down_s / 1e9)


@contextmanager
def without_copies() -> Generator[None]:
    """Lets streamed passes compute on random weights that the device makes itself. Their results mean nothing.

    Events around the copies would miss the time that the host spends on staging them while the device is idle.
    """

    def upload(copies: DeviceCopier, sources: Sequence[Tensor]) -> Upload:
        # Zeros would be faster than real weights: a GPU then draws less power.
        made = (torch.empty(each.shape, dtype=each.dtype, device=copies.kind) for each in sources)
        return Upload([each.uniform_(-0.03, 0.03) for each in made])

    def download(copies: DeviceCopier, source: Tensor, target: Tensor) -> None:
        """Leaves the target as it is."""

    with patch.object(DeviceCopier, "upload", upload), patch.object(DeviceCopier, "download", download):
        yield
