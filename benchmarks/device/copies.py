"""Measures copies between host and accelerator: their speed, and the time that a streamed step loses to them."""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from unittest.mock import patch

import msgspec
import torch
from torch import Tensor

from benchmarks.device.stepping import seconds_of
from peers.machine.accelerator import Device
from peers.machine.device import cause_of
from peers.training.copies import Copies, Upload

_MOST_BYTES = 2**28
_MEASURED_S = 0.3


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


def link_of(device: Device) -> Link:
    host_N = torch.ones(min(_MOST_BYTES, device.memory_bytes // 16), dtype=torch.uint8)
    pageable = _speed(host_N, device)
    try:
        host_N = host_N.pin_memory()
    except RuntimeError as error:
        return Link(pageable=pageable, pinned=None, refusal=cause_of(error))
    return Link(pageable=pageable, pinned=_speed(host_N, device))


def _speed(host_N: Tensor, device: Device) -> Speed:
    there_N = host_N.to(device.kind, copy=True)
    up_s = seconds_of(lambda: there_N.copy_(host_N, non_blocking=True), device, _MEASURED_S)
    down_s = seconds_of(lambda: host_N.copy_(there_N, non_blocking=True), device, _MEASURED_S)
    return Speed(up_gb_s=host_N.nbytes / up_s / 1e9, down_gb_s=host_N.nbytes / down_s / 1e9)


@contextmanager
def without_copies() -> Generator[None]:
    """Lets streamed passes compute on random weights that the device makes itself. Their results mean nothing.

    Events around the copies would miss the time that the host spends on staging them while the device is idle.
    """

    def upload(copies: Copies, sources: Sequence[Tensor]) -> Upload:
        # Zeros would be faster than real weights: a GPU then draws less power.
        made = (torch.empty(each.shape, dtype=each.dtype, device=copies.kind) for each in sources)
        return Upload([each.uniform_(-0.03, 0.03) for each in made])

    def download(copies: Copies, source: Tensor, target: Tensor) -> None:
        """Leaves the target as it is."""

    with patch.object(Copies, "upload", upload), patch.object(Copies, "download", download):
        yield


@contextmanager
def without_pinning() -> Generator[None]:
    """Refuses pinned memory, as WSL and some containers do."""
    with patch.object(Tensor, "pin_memory", side_effect=RuntimeError("this measurement refuses pinned memory")):
        yield
