"""Fakes the files in /dev and /sys by which Tapestry detects GPUs, below a folder that stands for the root.

Tapestry then starts a *probe*, a sandboxed process in which torch tries to use the GPU. Tests replace it by its result.
"""

from pathlib import Path

from peers.machine.sandboxed import SandboxResult
from swarm.sandbox import levels

CUDA_BUILD = frozenset({"CUDA"})
"""The kinds of GPU that torch is built for, if it is built for NVIDIA's."""
NVIDIA_VENDOR = "0x10de"
INTEL_VENDOR = "0x8086"
VGA_CLASS = "0x030000"
COMPUTE_CARD_CLASS = "0x030200"
"""The PCI class of a GPU that drives no display."""


def failed_probe(errors: str = "a warning\ntapestry-cause: no device: OS call failed\n") -> SandboxResult:
    """Return the result of a probe in which the GPU did not start, even without a sandbox."""
    return SandboxResult(code=1, isolation=levels.NONE, detail="", output="", errors=errors)


def write_file(root: Path, name: str, text: str = "") -> None:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def create_files(root: Path, *names: str) -> Path:
    """Create these files, empty, and return `root`."""
    for name in names:
        write_file(root, name)
    return root


def add_pci_device(root: Path, address: str, vendor: str, pci_class: str = VGA_CLASS) -> None:
    write_file(root, f"sys/bus/pci/devices/{address}/vendor", f"{vendor}\n")
    write_file(root, f"sys/bus/pci/devices/{address}/class", f"{pci_class}\n")
