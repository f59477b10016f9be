"""Detects a machine's accelerator from its drivers' files, and explains why it does not start. Imports no torch.

Functions take `root`, the folder in which /dev, /sys and /proc are looked for, so that tests can supply their own.
"""

import os
import platform
import re
import sys
from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path

from peers.machine import nvidia, torch_builds, windows_cards, windows_errors
from peers.machine.accelerator import DeviceChoice
from peers.machine.nvml import Load
from peers.machine.sandboxed import SandboxResult
from swarm.errors import DeviceError
from swarm.node.lifecycle.driver_errors import is_driver_error, reset_remedy
from swarm.platform import desktop

_MIN_AMD_BYTES = 4 * 2**30
"""A chip with less memory of its own is integrated graphics, which torch's usual build may not support."""
_MAX_INTEGRATED_SIMDS = 32
"""The SIMD units of a Radeon 890M. Its memory would not show that it is integrated, since the BIOS may give it much."""
_AMD_OVERRIDES = {1003: "10.3.0", 1100: "11.0.0"}
"""In RDNA 2 and 3, a chip for which torch has no code can run that for the largest chip of its generation."""

_NVIDIA_VENDOR = "0x10de"
_INTEL_VENDOR = "0x8086"
_PCI_DISPLAY_CLASS = "0x03"
_PCI_DEVICES = "sys/bus/pci/devices"
_CONTAINER_FILES = (".dockerenv", "run/.containerenv", "run/systemd/container", ".singularity.d")
NVIDIA_REMEDY = "repair NVIDIA's driver, until `nvidia-smi` by itself lists the card"
NO_DRIVER_REMEDY = (
    f"install NVIDIA's driver {nvidia.BEST_DRIVER}, or reinstall it after a kernel update; a container needs "
    "`docker run --gpus all`, a Slurm job `sbatch --gpus=1`"
)
# libcuda and libnvidia-* belong to the driver, and Level Zero's loader to Intel's runtime.
_LIBRARY_ERROR = re.compile(r"undefined symbol|\blib(?!cuda\.|nvidia-|ze_)\S+: cannot open shared object file")
_VISIBILITY_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


class AcceleratorError(DeviceError):
    """An accelerator that is present, or was asked for, cannot be used."""

    def __init__(self, found: str, remedy: str) -> None:
        super().__init__(f"{found}: {remedy}")
        self.found = found
        """The finding: which accelerator fails, and how."""
        self.remedy = remedy


@dataclass(frozen=True)
class DetectedAccelerator:
    """An accelerator that the system's files show. It may or may not start."""

    name: str
    build: str
    """The build of torch that can use it."""
    remedy: str
    """What to try if torch has that build, and the accelerator still does not start."""
    is_integrated: bool = False
    """Whether it is only a processor's graphics unit, which its owner does not expect to train."""


def detect_accelerator(root: Path, built_for: Set[str]) -> DetectedAccelerator | None:
    """Return this machine's accelerator, judging by its driver's files, or None if torch supports none."""
    backend = min(_third_party_backends(), default=None)
    if backend:  # torch prefers it to its own
        return DetectedAccelerator(f"the backend {backend} of torch", backend, "see its maker's instructions")

    if windows_cards.has_cuda_card():
        return DetectedAccelerator("an NVIDIA GPU", "CUDA", windows_cards.DRIVER_REMEDY)

    dev = root / "dev"
    has_wsl_gpu = (dev / "dxg").exists()
    nvidia_files = _nvidia_device_files(root)
    if nvidia_files:
        return DetectedAccelerator(f"an NVIDIA GPU (/dev/{nvidia_files[0].name})", "CUDA", NVIDIA_REMEDY)
    # Without a display, the device files may appear only when a program first uses the driver. A container also sees
    # its host's kernel module, but has no card unless it was given the files.
    if (root / nvidia.KERNEL_MODULE).exists() and not _is_container(root):
        return DetectedAccelerator("an NVIDIA GPU without device files", "CUDA", NVIDIA_REMEDY)
    if has_wsl_gpu and any((root / "usr/lib/wsl/lib").glob("libcuda.so*")):
        remedy = "update the NVIDIA driver of Windows, then `wsl --update`"
        return DetectedAccelerator("an NVIDIA GPU (/dev/dxg)", "CUDA", remedy)

    groups_remedy = "its user has to be in the groups `render` and `video`"
    if (dev / "kfd").exists() and ("ROCm" in built_for or amd_loads(root)):
        return DetectedAccelerator("an AMD GPU (/dev/kfd)", "ROCm", groups_remedy)
    if has_wsl_gpu and ("ROCm" in built_for or (root / "opt/rocm/lib/librocdxg.so").exists()):
        remedy = "install AMD's librocdxg for WSL2, then `export HSA_ENABLE_DXG_DETECTION=1`"
        return DetectedAccelerator("an AMD GPU (/dev/dxg)", "ROCm", remedy)

    if has_wsl_gpu and "XPU" in built_for:
        remedy = "install Intel's GPU driver in Windows, and its runtime here"
        return DetectedAccelerator("an Intel GPU (/dev/dxg)", "XPU", remedy)
    if any((dev / "dri").glob("renderD*")):
        runtime_remedy = f"install Intel's compute runtime (Level Zero); {groups_remedy}"
        # Integrated graphics are on the first PCI bus.
        if any(not address.startswith("0000:00:") for address in _pci_cards(_INTEL_VENDOR, root)):
            return DetectedAccelerator("an Intel GPU (/dev/dri)", "XPU", runtime_remedy)
        # This build does not show that the user wants the GPU to train, because uv chooses it for any Intel graphics.
        if "XPU" in built_for:
            remedy = f"torch does not support UHD or Iris graphics; for an Arc, {runtime_remedy}"
            return DetectedAccelerator("an integrated Intel GPU (/dev/dri)", "XPU", remedy, is_integrated=True)

    if sys.platform == "darwin" and platform.machine() == "arm64":
        return DetectedAccelerator("an Apple GPU", "MPS", "update macOS")
    return None


def _nvidia_device_files(root: Path) -> list[Path]:
    """Return the device files of NVIDIA's cards, including a Jetson's."""
    return [file for pattern in ("nvidia[0-9]*", "nvhost-gpu", "nvgpu") for file in (root / "dev").glob(pattern)]


def _is_container(root: Path) -> bool:
    return "KUBERNETES_SERVICE_HOST" in os.environ or any((root / name).exists() for name in _CONTAINER_FILES)


def builds() -> frozenset[str]:
    """Return the accelerators that the installed torch is built for, without importing it."""
    names = {*torch_builds.installed(), *_third_party_backends()}
    if sys.platform == "darwin":
        names.add("MPS")
    return frozenset(names)


def explain_start_failure(
    choice: DeviceChoice,
    accelerator: DetectedAccelerator | None,
    built_for: Set[str],
    result: SandboxResult,
    root: Path,
) -> AcceleratorError:
    """Return the error, with its remedy, for an attempt in which the accelerator did not start."""
    blocked_remedy = windows_errors.find_remedy(result.errors)
    if blocked_remedy:  # `--device cpu` would load the same libraries.
        return AcceleratorError(f"torch does not load ({result.cause})", blocked_remedy)
    if accelerator is None:
        finding = f"this machine shows no device for --device {choice} ({result.cause})"
        return AcceleratorError(finding, "leave it out, or say cpu")

    remedy = _find_remedy(accelerator, built_for, result, root)
    finding = f"this machine has {accelerator.name}, and it does not start ({result.cause})"
    return AcceleratorError(finding, f"{remedy}; or train on the processor with --device cpu")


def _find_remedy(accelerator: DetectedAccelerator, built_for: Set[str], result: SandboxResult, root: Path) -> str:
    """Return the remedy for the first known cause that applies."""
    cause = result.cause

    # The driver is broken, or torch's build does not match it.
    driver = nvidia.Driver()
    if accelerator.build == "CUDA":
        installed_cuda = torch_builds.installed().get("CUDA", nvidia.USUAL_CUDA) if "CUDA" in built_for else None
        driver = nvidia.query_driver(root, result.errors)
        if driver.restart_remedy:
            return driver.restart_remedy
        mismatch_remedy = nvidia.remedy(driver, installed_cuda)
        if mismatch_remedy:
            return mismatch_remedy
    needed_build = {"ROCm": torch_builds.ROCM, "XPU": torch_builds.XPU}.get(accelerator.build)
    if needed_build and accelerator.build not in built_for:
        return f"install the {accelerator.build} build of torch with `{torch_builds.command(needed_build)}`"

    # The environment is wrong.
    for variable in _VISIBILITY_VARIABLES:
        if os.environ.get(variable) in ("", "-1"):
            return f"unset {variable}, which hides it"
    if _LIBRARY_ERROR.search(cause):
        return "torch cannot load one of its libraries, so try without LD_LIBRARY_PATH, or else reinstall Tapestry"

    # Device files are missing.
    if (root / "dev/nvidiactl").exists() and not (root / "dev/nvidia-uvm").exists():
        return "run `nvidia-modprobe -u -c 0` as root, which makes the missing /dev/nvidia-uvm"
    has_windows_driver = desktop.IS_WINDOWS or (root / "dev/dxg").exists()
    if driver.cards and not _nvidia_device_files(root) and not has_windows_driver:
        return "run `nvidia-modprobe -u -c 0` as root, which makes its device files"

    # The driver needs a reset.
    if is_driver_error(cause):
        return f"its driver has stopped working, as it may after a suspend, so {reset_remedy(root)}"
    if result.timed_out:
        return f"try again, and if it still hangs, {reset_remedy(root)}"
    if driver.cards and _nvidia_device_files(root):  # `nvidia-smi` would show nothing wrong
        return reset_remedy(root)

    if accelerator.build == "ROCm" and re.search("invalid device function|no kernel image", cause):
        return _amd_missing_code_remedy(root)
    return accelerator.remedy


def _amd_missing_code_remedy(root: Path) -> str:
    remedy = "torch has no code for one of its chips, so name the others in ROCR_VISIBLE_DEVICES"
    _, largest_chip_version = max(_amd_chips(root), default=(0, 0))
    override = _AMD_OVERRIDES.get(largest_chip_version // 100)
    if override:
        remedy += f", or try `export HSA_OVERRIDE_GFX_VERSION={override}`"
    return remedy


def has_nvidia_card(root: Path) -> bool:
    """Return whether the machine has an NVIDIA card, with or without a driver."""
    return bool(_pci_cards(_NVIDIA_VENDOR, root))


def are_nvidia_cards_suspended(root: Path) -> bool:
    """Return whether Linux has powered down all NVIDIA cards, as it does a laptop's idle one, without waking them."""
    addresses = _pci_cards(_NVIDIA_VENDOR, root)
    return bool(addresses) and all(_is_suspended(root / _PCI_DEVICES / address) for address in addresses)


def _is_suspended(pci_device: Path) -> bool:
    try:
        return (pci_device / "power/runtime_status").read_text(encoding="utf-8").strip() == "suspended"
    except OSError:
        return False


def _pci_cards(vendor: str, root: Path) -> list[str]:
    """Return the PCI addresses of a vendor's graphics and compute cards."""
    addresses: list[str] = []
    for folder in (root / _PCI_DEVICES).glob("*"):
        with suppress(OSError):
            is_of_vendor = (folder / "vendor").read_text(encoding="utf-8").strip() == vendor
            if is_of_vendor and (folder / "class").read_text(encoding="utf-8").startswith(_PCI_DISPLAY_CLASS):
                addresses.append(folder.name)
    return addresses


def _third_party_backends() -> frozenset[str]:
    """Return the names of the out-of-tree backends that `import torch` would load."""
    if os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") != "1":
        return frozenset()
    return _installed_backends()


@cache
def _installed_backends() -> frozenset[str]:
    """Return the backends that installed packages offer. Finding them reads the metadata of every package."""
    return frozenset(entry_points(group="torch.backends").names)


def amd_loads(root: Path, *, has_trainer: bool = False) -> list[Load]:
    """Return the load of each AMD card. The driver does not say who keeps a card busy, so a trainer's is never busy."""
    loads: list[Load] = []
    for card in (root / "sys/class/drm").glob("card*/device"):
        used_bytes = _read_number(card / "mem_info_vram_used")
        total_bytes = _read_number(card / "mem_info_vram_total")
        if total_bytes > _MIN_AMD_BYTES:
            # Reading the utilisation would wake a suspended card.
            busy_percent = 0 if has_trainer or _is_suspended(card) else _read_number(card / "gpu_busy_percent")
            loads.append(Load(used_bytes, total_bytes - used_bytes, busy_percent))
    return loads


def hide_integrated(root: Path) -> None:
    """Hide integrated graphics beside an AMD card from all later processes, unless the user has chosen devices."""
    simd_counts = [simds for simds, _ in _amd_chips(root)]
    visible = [
        str(index)
        for index, simds in enumerate(simd_counts)
        if simds > _MAX_INTEGRATED_SIMDS or simds == max(simd_counts)
    ]
    if len(visible) < len(simd_counts) and os.environ.keys().isdisjoint(_VISIBILITY_VARIABLES):
        os.environ["ROCR_VISIBLE_DEVICES"] = ",".join(visible)


def allocator_settings(root: Path) -> dict[str, str]:
    """Return the environment variables that keep torch's allocator from fragmenting the GPU's memory.

    They are only set for NVIDIA's Linux driver, because that of WSL2 may fail with them (pytorch#192330).
    """
    return {"PYTORCH_ALLOC_CONF": "expandable_segments:True"} if (root / "dev/nvidiactl").exists() else {}


def _amd_chips(root: Path) -> list[tuple[int, int]]:
    """Return each AMD GPU's number of SIMD units and its version, such as 100301 for gfx1031, in ROCm's order."""
    nodes = sorted(root.glob("sys/class/kfd/kfd/topology/nodes/*/properties"), key=lambda path: int(path.parent.name))
    chips: list[tuple[int, int]] = []
    for node in nodes:
        simds = _read_number(node, "simd_count ")
        if simds:
            chips.append((simds, _read_number(node, "gfx_target_version ")))
    return chips


def _read_number(file: Path, label: str = "") -> int:
    """Return the number on a file's first line that begins with `label`, or 0 if there is none."""
    with suppress(OSError, IndexError):
        return int(re.findall(rf"(?m)^{label}(\d+)", file.read_text(encoding="utf-8"))[0])
    return 0
