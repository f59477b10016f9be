"""Finds the device that this machine trains on, before anything is downloaded. Imports no torch.

`tapestry peer`, `tapestry doctor` and `tapestry bench device` share `find`. Device files say whether there is an
accelerator. Whether it starts is tried inside the sandbox in which the trainer will run. An accelerator that does not
start is an error with its cause and remedy: the CPU never silently takes its place.
"""

import os
import platform
import re
import sys
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

import msgspec

from peers.machine.sandboxed import Came, run_inside
from swarm.errors import DeviceError
from swarm.node.spawn import describe_exit, read_cause
from swarm.sandbox import levels

Kind = Literal["cpu", "cuda", "mps", "xpu"]
"""Torch's names: ROCm's devices are `cuda` too."""
Choice = Literal["auto", "cpu", "cuda", "mps", "xpu"]
Precision = Literal["fp32", "bf16", "fp16"]
Split = Literal["auto", "whole", "parts"]
"""With several devices: all of the model for each, or a part."""
PREFERRED: tuple[Precision, ...] = ("bf16", "fp16", "fp32")
"""bf16 has float32's range and needs no loss scaling, fp16 does; float32 works everywhere."""
LIMIT_S = 180.0
"""Enough to import torch from a cold disk and to start the driver."""
_LEAST_AMD_BYTES = 4 * 2**30
"""A chip with less memory of its own is a processor's graphics unit, which torch's usual build may not support."""

_VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


@dataclass(frozen=True)
class Device:
    """One place to train on."""

    kind: Kind
    name: str
    memory_bytes: int
    precisions: tuple[Precision, ...]
    """Precisions that the device computes in hardware."""
    count: int = 1
    """The number of such devices in this machine."""

    @property
    def precision(self) -> Precision:
        """The precision that a trainer uses here. On a CPU always float32: bf16 is slower without a unit for it."""
        if self.kind == "cpu":
            return "fp32"
        return next(precision for precision in PREFERRED if precision in self.precisions)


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


class AcceleratorError(DeviceError):
    """An accelerator that is present, or was asked for, cannot be used."""

    def __init__(self, found: str, remedy: str) -> None:
        super().__init__(f"{found}: {remedy}")
        self.found = found
        self.remedy = remedy


@dataclass(frozen=True)
class Present:
    """An accelerator as the system shows it."""

    name: str
    build: str
    """The build of torch that can use it."""
    remedy: str
    """The remedy where torch has that build and the accelerator does not start."""


def find(
    choice: Choice = "auto",
    shown: Sequence[Path] = (),
    *,
    root: Path = Path("/"),
    built_for: Set[str] | None = None,
    attempt: Callable[[Choice], Came] | None = None,
) -> Device:
    """The device that a trainer will use: `auto` is the accelerator where there is one, and else the CPU.

    Args:
        shown: folders that the trainer will see besides Python; some of them weaken the sandbox so that drivers fail.
        root: where the system's files are looked for.
        built_for: the builds of torch, as `builds` returns them.
        attempt: starts the accelerator inside the sandbox.

    Raises:
        AcceleratorError: an accelerator is present, or was asked for, and cannot be used.
    """
    builds_here = builds() if built_for is None else built_for
    here = present(root, builds_here)
    if choice == "cpu" or (choice == "auto" and here is None):
        return cpu()
    came = (attempt or partial(_start_inside, tuple(shown)))(choice)
    if came.code == 0:
        return msgspec.json.decode(came.output.splitlines()[-1], type=Device)
    raise _why(choice, here, builds_here, came, root)


def present(root: Path, built_for: Set[str]) -> Present | None:
    """The accelerator that this machine has, by its device files; None if torch could use none."""
    device = root / "dev"
    nvidia = [*device.glob("nvidia[0-9]*"), *device.glob("nvhost-gpu"), *device.glob("nvgpu")]
    if nvidia:
        return Present(f"an NVIDIA GPU (/dev/{nvidia[0].name})", "CUDA", "`nvidia-smi` by itself has to list the card")
    if (device / "dxg").exists() and any((root / "usr/lib/wsl/lib").glob("libcuda.so*")):
        return Present("an NVIDIA GPU (/dev/dxg)", "CUDA", "update the NVIDIA driver of Windows, then `wsl --update`")
    groups = "its user has to be in the groups `render` and `video`"
    if (device / "kfd").exists() and ("ROCm" in built_for or _has_amd_card(root)):
        return Present("an AMD GPU (/dev/kfd)", "ROCm", groups)
    if "XPU" in built_for and any((device / "dri").glob("renderD*")):
        return Present("an Intel GPU (/dev/dri)", "XPU", groups)
    if sys.platform == "darwin" and platform.machine() == "arm64":
        return Present("an Apple GPU", "MPS", "update macOS")
    return None


def builds() -> frozenset[str]:
    """Accelerators that torch is built for, read from its files: importing torch takes seconds."""
    found = find_spec("torch")
    if found is None or found.origin is None:
        return frozenset()
    text = Path(found.origin).with_name("version.py").read_text()
    names = {"cuda": "CUDA", "hip": "ROCm", "xpu": "XPU"}
    has = {names[name] for name in names if re.search(rf"^{name}\b[^=]*= '", text, re.MULTILINE)}
    return frozenset(has | ({"MPS"} if sys.platform == "darwin" else set()))


def cpu() -> Device:
    """This machine's processor."""
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    flags = _cpu_flags()
    units = next(
        (name for flag, name in (("avx512f", "AVX512"), ("avx2", "AVX2")) if flag in flags), platform.machine()
    )
    return Device("cpu", f"{units}, {os.cpu_count()} cores", memory_bytes, cpu_precisions(flags))


def cpu_precisions(flags: Set[str]) -> tuple[Precision, ...]:
    """The precisions that a CPU with these flags (Linux's names, x86 and Arm) computes in hardware."""
    found: list[Precision] = ["fp32"]
    if flags & {"avx512_bf16", "amx_bf16", "bf16"}:
        found.append("bf16")
    if flags & {"avx512_fp16", "amx_fp16", "asimdhp"}:
        found.append("fp16")
    return tuple(found)


def _cpu_flags() -> set[str]:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return set()  # not Linux
    for line in lines:
        name, _, value = line.partition(":")
        if name.strip() in ("flags", "Features"):
            return set(value.split())
    return set()


@cache
def _start_inside(shown: tuple[Path, ...], choice: Choice) -> Came:
    """Cached: a start takes seconds, and a command may ask twice."""
    command = (sys.executable, "-P", "-m", "peers.machine.device", choice)
    return run_inside(command, LIMIT_S, (str(Path(__file__).parents[1]),), shown)


def _why(choice: Choice, here: Present | None, built_for: Set[str], came: Came, root: Path) -> AcceleratorError:
    cause = read_cause(came.errors.encode(), came.code) or f"the attempt {describe_exit(came.code)}"
    if here is None:
        return AcceleratorError(
            f"this machine shows no device for --device {choice} ({cause})", "leave it out, or say cpu"
        )
    if here.build not in built_for:
        remedy = f"install the {here.build} build of the same torch version (README, Setup)"
    elif not levels.is_enough(came.isolation or levels.NONE, levels.NAMESPACES) and sys.platform == "linux":
        remedy = f'its driver needs the level "{levels.NAMESPACES}" of the trainer\'s sandbox: {came.detail}'
    elif levels.NO_UNIX_SOCKETS in came.detail:
        remedy = f"its driver needs unix sockets: name a folder in which nothing is mounted ({came.detail})"
    elif hidden := next((name for name in _VISIBLE if os.environ.get(name) in ("", "-1")), None):
        remedy = f"unset {hidden}, which hides it"
    elif (root / "dev/nvidiactl").exists() and not (root / "dev/nvidia-uvm").exists():
        remedy = "run `nvidia-modprobe -u -c 0` as root, which makes the missing /dev/nvidia-uvm"
    else:
        remedy = here.remedy
    found = f"this machine has {here.name}, and it does not start ({cause})"
    return AcceleratorError(found, f"{remedy}; or train on the processor with --device cpu")


def _has_amd_card(root: Path) -> bool:
    for file in (root / "sys/class/drm").glob("card*/device/mem_info_vram_total"):
        try:
            if int(file.read_text()) > _LEAST_AMD_BYTES:
                return True
        except (OSError, ValueError):
            continue
    return False
