"""Defines `Device`, which describes the hardware that a trainer computes on, and the types of the trainer's options.

This module does not import torch, so the supervisor can use it too.
"""

import os
import platform
import re
from collections.abc import Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from peers.machine.windows_errors import USE_WSL2
from swarm.errors import DeviceError
from swarm.platform import desktop
from swarm.platform.machine import physical_memory_bytes

Kind = str
"""Torch's name for a type of device, such as "cpu", "cuda" (which includes ROCm), "mps" or "xpu"."""
DeviceChoice = str
"""A `Kind`, or "auto"."""
Precision = Literal["fp32", "bf16", "fp16"]
PrecisionChoice = Literal["auto", "fp32", "bf16", "fp16"]
Split = Literal["auto", "whole", "parts"]
"""Whether each of several devices gets the whole model or a part of it."""
FrozenFormat = Literal["bf16", "nf4"]
"""How a device holds the frozen weights under a LoRA adapter: in 16 bits (also for float16), or in 4-bit NF4."""
Frozen = Literal["auto", "bf16", "nf4"]
"""A `FrozenFormat`, or "auto" for the best one that fits."""
MemoryMode = Literal["float32", "lean", "streamed"]
"""How a trainer holds all weights. Each mode needs less device memory than the one before it, and is slower.

`lean` has bf16 weights and an 8-bit optimizer state. `streamed` keeps those in host memory, and copies each layer to
the accelerator when it is needed.
"""
MemoryModeChoice = Literal["auto", "float32", "lean", "streamed"]
States = Literal["full", "8bit"]
"""The precision of AdamW's states in float32 mode."""
GPU_TFLOPS = 10.0
"""The typical training speed of a gaming GPU."""
CPU_TFLOPS = 0.05
"""The typical training speed of one or two CPU cores."""
PREFERRED: tuple[Precision, ...] = ("bf16", "fp16", "fp32")
"""The precisions, best first. Unlike fp16, bf16 has float32's range and needs no loss scaling."""


@dataclass(frozen=True)
class Device:
    """A CPU, an accelerator, or several accelerators of one kind."""

    kind: Kind
    name: str
    memory_bytes: int
    precisions: tuple[Precision, ...]
    """The precisions that the device computes in hardware, except for the slow ones."""
    count: int = 1
    """The number of devices. If they are unequal, the other fields describe what all of them have."""
    free_bytes: int | None = None
    """The memory that was left after the driver had taken its part, or None if that is unknown or this is a CPU."""
    headroom_bytes: int = 0
    """The memory that the trainer leaves free."""
    uuids: tuple[str, ...] = ()
    """The UUIDs of NVIDIA's cards, in the order in which ranks take them. Other devices have none."""
    warning: str = ""
    """Why a GPU of this machine stays idle, with the remedy, if that is the case."""
    slow_precisions: tuple[Precision, ...] = ()
    """The half precisions in which a trial has multiplied clearly slower than in float32."""
    is_integrated: bool = False
    """Whether this is an NVIDIA GPU without memory of its own, as in a DGX Spark."""

    @property
    def precision(self) -> Precision:
        """The precision that a trainer uses here. A CPU always uses float32, since bf16 is slower if it is emulated."""
        if self.kind == "cpu":
            return "fp32"
        return next(precision for precision in PREFERRED if precision in self.precisions)

    def require_precision(self, choice: PrecisionChoice) -> None:
        """Raise DeviceError if the user has chosen a precision that this device lacks."""
        offered = (*self.precisions, *self.slow_precisions)
        if choice != "auto" and choice not in offered:
            raise DeviceError(f"{self.name} does not compute in {choice}: choose {' or '.join(offered)}, or auto")


def combine_devices(cards: Sequence[Device]) -> Device:
    """Describe several cards as one device, with their smallest memory and the precisions that all of them have."""
    known_free_bytes = [card.free_bytes for card in cards if card.free_bytes is not None]
    common_precisions: list[Precision] = []
    slow_precisions: list[Precision] = []
    for precision in (*cards[0].precisions, *cards[0].slow_precisions):
        if all(precision in card.precisions for card in cards):
            common_precisions.append(precision)
        elif all(precision in (*card.precisions, *card.slow_precisions) for card in cards):
            slow_precisions.append(precision)
    return Device(
        kind=cards[0].kind,
        name=" / ".join(dict.fromkeys(card.name for card in cards)),
        memory_bytes=min(card.memory_bytes for card in cards),
        precisions=tuple(common_precisions),
        count=len(cards),
        free_bytes=min(known_free_bytes, default=None),
        uuids=tuple(uuid for card in cards for uuid in card.uuids),
        slow_precisions=tuple(slow_precisions),
        is_integrated=any(card.is_integrated for card in cards),
    )


def devices_to_use(device: Device, wanted: int | None, *, is_own_script: bool = False) -> int:
    """Return a trainer's number of ranks, which is `wanted`, or by default one for each accelerator and one on a CPU.

    A user's own script is started only once by default, since it may not be written for several ranks.

    Raises:
        DeviceError: the machine has fewer devices than are wanted.
    """
    if wanted is None:
        return 1 if is_own_script else device.count
    if desktop.IS_WINDOWS and wanted > 1:
        raise DeviceError(f"--devices {wanted}: only one device trains on Windows. For several, {USE_WSL2}")
    if device.kind != "cpu" and wanted > device.count:
        raise DeviceError(f"--devices {wanted}: this machine has {device.count} of {device.name}")
    return wanted


def devices_for(batch_size: int, max_devices: int) -> int:
    """Return the largest number of devices, up to `max_devices`, among which a batch can be divided evenly."""
    return next(count for count in range(min(batch_size, max_devices), 0, -1) if batch_size % count == 0)


def cpu() -> Device:
    """Describe this machine's processor."""
    memory_bytes = physical_memory_bytes()
    flags = _read_cpu_flags()
    if "avx512f" in flags:
        instruction_set = "AVX512"
    elif "avx2" in flags:
        instruction_set = "AVX2"
    else:
        instruction_set = platform.machine()
    return Device("cpu", f"{instruction_set}, {os.cpu_count()} cores", memory_bytes, cpu_precisions(flags))


def _read_cpu_flags() -> set[str]:
    try:
        match = re.search(
            r"^(?:flags|Features)\s*:(.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE
        )
    except OSError:  # not Linux
        return set()
    return set(match[1].split()) if match else set()


def cpu_precisions(flags: Set[str]) -> tuple[Precision, ...]:
    """Return the precisions that an x86 or Arm CPU with these flags, as Linux names them, computes in hardware."""
    precisions: list[Precision] = ["fp32"]
    if flags & {"avx512_bf16", "amx_bf16", "bf16"}:
        precisions.append("bf16")
    if flags & {"avx512_fp16", "amx_fp16", "asimdhp"}:
        precisions.append("fp16")
    return tuple(precisions)
