"""Tells from device files which accelerator a machine has, and why it does not start. Imports no torch."""

import os
import platform
import re
import sys
from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import entry_points
from pathlib import Path

from peers.machine import nvidia, torch_builds
from peers.machine.accelerator import DeviceChoice
from peers.machine.nvml import Load
from peers.machine.sandboxed import SandboxResult
from swarm.errors import DeviceError
from swarm.node.lifecycle.driver_errors import is_driver_error, reset_remedy

_MIN_AMD_BYTES = 4 * 2**30
"""A chip with less memory of its own is a processor's graphics unit, which torch's usual build may not support."""
_MAX_INTEGRATED_SIMDS = 32
"""Those of a Radeon 890M. Its memory would not tell, since the BIOS may give it much."""
_AMD_RUNS_AS = {1003: "10.3.0", 1100: "11.0.0"}
"""RDNA 2 and 3: a chip for which torch has no code runs that of its generation's largest."""

_NVIDIA_VENDOR, _INTEL_VENDOR = "0x10de", "0x8086"
_PCI_DEVICES = "sys/bus/pci/devices"
_CONTAINER_FILES = (".dockerenv", "run/.containerenv", "run/systemd/container", ".singularity.d")
NVIDIA_REMEDY = "repair NVIDIA's driver, until `nvidia-smi` by itself lists the card"
NO_DRIVER_REMEDY = (
    f"install NVIDIA's driver {nvidia.BEST_DRIVER}, or reinstall it after a kernel update; a container needs "
    "`docker run --gpus all`, a Slurm job `sbatch --gpus=1`"
)
# libcuda and libnvidia-* belong to the driver, and Level Zero's loader to Intel's runtime.
_LIBRARY_ERROR = re.compile(r"undefined symbol|\blib(?!cuda\.|nvidia-|ze_)\S+: cannot open shared object file")
_VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


class AcceleratorError(DeviceError):
    """An accelerator that is present, or was asked for, cannot be used."""

    def __init__(self, found: str, remedy: str) -> None:
        super().__init__(f"{found}: {remedy}")
        self.found = found
        self.remedy = remedy


@dataclass(frozen=True)
class DetectedAccelerator:
    """An accelerator as the system shows it."""

    name: str
    build: str
    """The build of torch that can use it."""
    remedy: str
    """The remedy where torch has that build and the accelerator does not start."""
    is_integrated: bool = False
    """Whether it is only a processor's graphics unit, which its owner does not expect to train."""


def detect_accelerator(root: Path, built_for: Set[str]) -> DetectedAccelerator | None:
    """The accelerator that this machine has, by its driver's files; None if torch could use none."""
    if backend := min(_out_of_tree(), default=None):  # torch prefers it to its own
        return DetectedAccelerator(f"the backend {backend} of torch", backend, "see its maker's instructions")
    device = root / "dev"
    if files := _nvidia_device_files(root):
        return DetectedAccelerator(f"an NVIDIA GPU (/dev/{files[0].name})", "CUDA", NVIDIA_REMEDY)
    # Without a display, the device files may appear only when a program first uses the driver. A container also sees
    # its host's kernel module, but has no card unless it was given the files.
    if (root / nvidia.KERNEL_MODULE).exists() and not _is_container(root):
        return DetectedAccelerator("an NVIDIA GPU without device files", "CUDA", NVIDIA_REMEDY)
    if (device / "dxg").exists() and any((root / "usr/lib/wsl/lib").glob("libcuda.so*")):
        return DetectedAccelerator(
            "an NVIDIA GPU (/dev/dxg)", "CUDA", "update the NVIDIA driver of Windows, then `wsl --update`"
        )
    groups = "its user has to be in the groups `render` and `video`"
    if (device / "kfd").exists() and ("ROCm" in built_for or amd_loads(root)):
        return DetectedAccelerator("an AMD GPU (/dev/kfd)", "ROCm", groups)
    if (device / "dxg").exists() and ("ROCm" in built_for or (root / "opt/rocm/lib/librocdxg.so").exists()):
        bridge = "install AMD's librocdxg for WSL2, then `export HSA_ENABLE_DXG_DETECTION=1`"
        return DetectedAccelerator("an AMD GPU (/dev/dxg)", "ROCm", bridge)
    if (device / "dxg").exists() and "XPU" in built_for:
        return DetectedAccelerator(
            "an Intel GPU (/dev/dxg)", "XPU", "install Intel's GPU driver in Windows, and its runtime here"
        )
    if any((device / "dri").glob("renderD*")):
        runtime = f"install Intel's compute runtime (Level Zero); {groups}"
        # A processor's graphics unit lies on the first PCI bus.
        if any(not address.startswith("0000:00:") for address in _cards_of(_INTEL_VENDOR, root)):
            return DetectedAccelerator("an Intel GPU (/dev/dri)", "XPU", runtime)
        # This build is no sign of the user's wish, because uv chooses it for any Intel graphics.
        if "XPU" in built_for:
            remedy = f"torch does not support UHD or Iris graphics; for an Arc, {runtime}"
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
    """Accelerators that torch is built for, read from its files: importing torch takes seconds."""
    return frozenset({*torch_builds.installed(), *_out_of_tree(), *(("MPS",) if sys.platform == "darwin" else ())})


def explain_start_failure(
    choice: DeviceChoice, here: DetectedAccelerator | None, built_for: Set[str], came: SandboxResult, root: Path
) -> AcceleratorError:
    """Return the error, with its remedy, for an attempt in which the accelerator did not start."""
    cause = came.cause
    if here is None:
        return AcceleratorError(
            f"this machine shows no device for --device {choice} ({cause})", "leave it out, or say cpu"
        )
    cuda = torch_builds.installed().get("CUDA", nvidia.USUAL_CUDA) if "CUDA" in built_for else None
    build = {"ROCm": torch_builds.ROCM, "XPU": torch_builds.XPU}.get(here.build)
    driver = nvidia.query_driver(root, came.errors) if here.build == "CUDA" else nvidia.Driver()
    if driver.restart_remedy:
        remedy = driver.restart_remedy
    elif here.build == "CUDA" and (mismatch := nvidia.remedy(driver, cuda)):
        remedy = mismatch
    elif build and here.build not in built_for:
        remedy = f"install the {here.build} build of torch with `{torch_builds.command(build)}`"
    elif hidden := next((name for name in _VISIBLE if os.environ.get(name) in ("", "-1")), None):
        remedy = f"unset {hidden}, which hides it"
    elif _LIBRARY_ERROR.search(cause):
        remedy = "torch cannot load one of its libraries, so try without LD_LIBRARY_PATH, or else reinstall Tapestry"
    elif (root / "dev/nvidiactl").exists() and not (root / "dev/nvidia-uvm").exists():
        remedy = "run `nvidia-modprobe -u -c 0` as root, which makes the missing /dev/nvidia-uvm"
    elif driver.cards and not _nvidia_device_files(root) and not (root / "dev/dxg").exists():
        remedy = "run `nvidia-modprobe -u -c 0` as root, which makes its device files"
    elif is_driver_error(cause):
        remedy = f"its driver has stopped working, as it may after a suspend, so {reset_remedy(root)}"
    elif came.timed_out:
        remedy = f"try again, and if it still hangs, {reset_remedy(root)}"
    elif driver.cards and _nvidia_device_files(root):  # `nvidia-smi` would show nothing wrong
        remedy = reset_remedy(root)
    elif here.build == "ROCm" and re.search("invalid device function|no kernel image", cause):
        remedy = "torch has no code for one of its chips, so name the others in ROCR_VISIBLE_DEVICES"
        if alike := _AMD_RUNS_AS.get(max(_amd_chips(root), default=(0, 0))[1] // 100):
            remedy += f", or try `export HSA_OVERRIDE_GFX_VERSION={alike}`"
    else:
        remedy = here.remedy
    found = f"this machine has {here.name}, and it does not start ({cause})"
    return AcceleratorError(found, f"{remedy}; or train on the processor with --device cpu")


def has_nvidia_card(root: Path) -> bool:
    """Whether one is built in, with a driver or without."""
    return bool(_cards_of(_NVIDIA_VENDOR, root))


def are_nvidia_cards_suspended(root: Path) -> bool:
    """Whether Linux has powered down all NVIDIA cards, as it does with a laptop's idle one. This does not wake them."""
    addresses = _cards_of(_NVIDIA_VENDOR, root)
    return bool(addresses) and all(_is_suspended(root / _PCI_DEVICES / address) for address in addresses)


def _is_suspended(pci_device: Path) -> bool:
    try:
        return (pci_device / "power/runtime_status").read_text().strip() == "suspended"
    except OSError:
        return False


def _cards_of(vendor: str, root: Path) -> list[str]:
    """The PCI addresses of a vendor's graphics and compute cards."""
    found: list[str] = []
    for folder in (root / _PCI_DEVICES).glob("*"):
        with suppress(OSError):
            if (folder / "vendor").read_text().strip() == vendor and (folder / "class").read_text().startswith("0x03"):
                found.append(folder.name)
    return found


def _out_of_tree() -> set[str]:
    """The backends of other makers that `import torch` loads."""
    loads = os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") == "1"
    return set(entry_points(group="torch.backends").names) if loads else set()


def amd_loads(root: Path, *, has_trainer: bool = False) -> list[Load]:
    """Return the load of each AMD card. The driver does not say who keeps a card busy."""
    found: list[Load] = []
    for card in (root / "sys/class/drm").glob("card*/device"):
        used, total = _number(card / "mem_info_vram_used"), _number(card / "mem_info_vram_total")
        if total > _MIN_AMD_BYTES:
            # Reading the utilisation would wake a suspended card.
            busy_percent = 0 if has_trainer or _is_suspended(card) else _number(card / "gpu_busy_percent")
            found.append(Load(used, total - used, busy_percent))
    return found


def hide_integrated(root: Path) -> None:
    """Keeps a processor's graphics unit beside an AMD card from all later processes, unless the user names devices."""
    sizes = [simds for simds, _ in _amd_chips(root)]
    kept = [str(index) for index, simds in enumerate(sizes) if simds > _MAX_INTEGRATED_SIMDS or simds == max(sizes)]
    if len(kept) < len(sizes) and os.environ.keys().isdisjoint(_VISIBLE):
        os.environ["ROCR_VISIBLE_DEVICES"] = ",".join(kept)


def allocator_settings(root: Path) -> dict[str, str]:
    """Against fragmentation. Only for NVIDIA's Linux driver: that of WSL2 may fail with it (pytorch#192330)."""
    return {"PYTORCH_ALLOC_CONF": "expandable_segments:True"} if (root / "dev/nvidiactl").exists() else {}


def _amd_chips(root: Path) -> list[tuple[int, int]]:
    """Each GPU's SIMD units and version (100301 for gfx1031), in ROCm's order."""
    nodes = sorted(root.glob("sys/class/kfd/kfd/topology/nodes/*/properties"), key=lambda path: int(path.parent.name))
    return [(simds, _number(node, "gfx_target_version ")) for node in nodes if (simds := _number(node, "simd_count "))]


def _number(file: Path, label: str = "") -> int:
    with suppress(OSError, IndexError):
        return int(re.findall(rf"(?m)^{label}(\d+)", file.read_text())[0])
    return 0
