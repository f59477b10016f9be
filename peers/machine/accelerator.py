"""Describes the device that a trainer computes on. Imports no torch."""

import os
import platform
import re
from collections.abc import Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from swarm.errors import DeviceError

Kind = str
"""Torch's name, such as "cpu", "cuda" (ROCm's devices too), "mps" or "xpu"."""
DeviceChoice = str
"""A kind, or "auto"."""
Precision = Literal["fp32", "bf16", "fp16"]
Split = Literal["auto", "whole", "parts"]
"""With several devices: all of the model for each, or a part."""
FrozenFormat = Literal["bf16", "nf4"]
"""How a device holds the frozen weights of an adapter run. "bf16" also stands for a float16 checkpoint's own bits."""
Frozen = Literal["auto", "bf16", "nf4"]
"""A form, or the one that fits."""
MemoryMode = Literal["float32", "lean", "streamed"]
"""How a trainer holds all weights. Each memory mode needs less of a device than the one before it, and is slower."""
MemoryModeChoice = Literal["auto", "float32", "lean", "streamed"]
States = Literal["full", "8bit"]
"""The precision of AdamW's states in float32 mode."""
GPU_TFLOPS, CPU_TFLOPS = 10.0, 0.05
"""Speeds in training: of a gaming GPU, and of one or two cores."""
PREFERRED: tuple[Precision, ...] = ("bf16", "fp16", "fp32")
"""bf16 has float32's range and needs no loss scaling, fp16 does; float32 works everywhere."""


@dataclass(frozen=True)
class Device:
    """One place to train on."""

    kind: Kind
    name: str
    memory_bytes: int
    precisions: tuple[Precision, ...]
    """Precisions that the device computes in hardware."""
    count: int = 1
    """The number of devices. Of unequal ones, the other fields describe what all of them have."""
    free_bytes: int | None = None
    """Memory that was left when the driver had started, which takes some itself; None if unknown, and on a CPU."""
    headroom_bytes: int = 0
    """Memory that the trainer leaves free."""
    uuids: tuple[str, ...] = ()
    """The UUIDs of NVIDIA's cards, in the order in which ranks take them; empty for other devices."""
    warning: str = ""
    """Why the CPU trains although the machine has a GPU, with the remedy; empty otherwise."""

    @property
    def precision(self) -> Precision:
        """The precision that a trainer uses here. On a CPU always float32: bf16 is slower without a unit for it."""
        if self.kind == "cpu":
            return "fp32"
        return next(precision for precision in PREFERRED if precision in self.precisions)


def combine_devices(cards: Sequence[Device]) -> Device:
    """Several devices as one: the smallest memory, and the precisions that all of them have."""
    free = [card.free_bytes for card in cards if card.free_bytes is not None]
    return Device(
        kind=cards[0].kind,
        name=" / ".join(dict.fromkeys(card.name for card in cards)),
        memory_bytes=min(card.memory_bytes for card in cards),
        precisions=tuple(each for each in cards[0].precisions if all(each in card.precisions for card in cards)),
        count=len(cards),
        free_bytes=min(free, default=None),
        uuids=tuple(uuid for card in cards for uuid in card.uuids),
    )


def devices_to_use(device: Device, wanted: int | None, *, is_own_script: bool = False) -> int:
    """The number of ranks of a trainer: `wanted`, or by default one for each accelerator, and one on a CPU.

    A user's own script is started once by default, since it may not know of other ranks.

    Raises:
        DeviceError: the machine has fewer devices.
    """
    if wanted is None:
        return 1 if is_own_script else device.count
    if device.kind != "cpu" and wanted > device.count:
        raise DeviceError(f"--devices {wanted}: this machine has {device.count} of {device.name}")
    return wanted


def devices_for(batch_size: int, most: int) -> int:
    """The largest number of devices, up to `most`, that share a batch evenly."""
    return next(count for count in range(min(batch_size, most), 0, -1) if batch_size % count == 0)


def cpu() -> Device:
    """This machine's processor."""
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    try:
        listed = re.search(r"^(?:flags|Features)\s*:(.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:  # not Linux
        listed = None
    flags = set(listed[1].split() if listed else ())
    units = "AVX512" if "avx512f" in flags else "AVX2" if "avx2" in flags else platform.machine()
    return Device("cpu", f"{units}, {os.cpu_count()} cores", memory_bytes, cpu_precisions(flags))


def cpu_precisions(flags: Set[str]) -> tuple[Precision, ...]:
    """The precisions that a CPU with these flags (Linux's names, x86 and Arm) computes in hardware."""
    found: list[Precision] = ["fp32"]
    if flags & {"avx512_bf16", "amx_bf16", "bf16"}:
        found.append("bf16")
    if flags & {"avx512_fp16", "amx_fp16", "asimdhp"}:
        found.append("fp16")
    return tuple(found)
