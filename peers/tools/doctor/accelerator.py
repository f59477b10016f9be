"""The device that a trainer would use, and the build of torch or the driver that this machine lacks."""

import sys
from pathlib import Path

from peers.machine import nvidia, torch_builds
from peers.machine.accelerator import Choice
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError, has_nvidia_card
from peers.tools.doctor.finding import Finding, good, note, wrong

_CHECK = "accelerator"


def accelerator(choice: Choice = "auto", root: Path = Path("/")) -> Finding:
    """The device that a trainer would compute on, or the reason why it cannot use an accelerator."""
    try:
        device = find(choice, root=root)
    except AcceleratorError as error:
        return wrong(_CHECK, error.found, error.remedy)
    found = f"{device.name}, {device.memory_bytes / 1e9:.0f} GB, {device.precision}"
    return good(_CHECK, found) if device.kind != "cpu" or choice == "cpu" else _without_device_files(found, root)


def _without_device_files(cpu: str, root: Path) -> Finding:
    """The CPU trains. There may be a card all the same, whose driver is missing or broken."""
    driver, installed = nvidia.ask(root), torch_builds.installed()
    if driver.failure:
        remedy = "mend the NVIDIA driver: `nvidia-smi` by itself has to list the card"
        return note(_CHECK, f"torch sees no CUDA device, and nvidia-smi {driver.failure}", remedy)
    if driver.cards:
        found = f"torch sees no CUDA device, though the driver reports {', '.join(card.name for card in driver.cards)}"
        remedy = nvidia.remedy(driver, installed.get("CUDA"))
        return note(_CHECK, found, remedy or "run `nvidia-modprobe -u -c 0` as root, which makes its device files")
    found = f"none: the CPU trains ({cpu})"
    if has_nvidia_card(root):
        remedy = (
            f"install NVIDIA's driver {nvidia.BEST_DRIVER}; a container needs `docker run --gpus all`, a Slurm job "
            "`sbatch --gpus=1`"
        )
        return note(_CHECK, f"{found}; an NVIDIA card is built in, but has no device file", remedy)
    hints = ["`tapestry bench device` says how fast"]
    if (root / "dev/dxg").exists():  # WSL2 has this file with every kind of graphics
        hints.append(f"for a Radeon card, install torch's ROCm build with `{torch_builds.command(torch_builds.ROCM)}`")
        hints.append(f"for an Intel Arc, its XPU build with `{torch_builds.command(torch_builds.XPU)}`")
    elif installed and sys.platform == "linux":
        hints.append(f"torch's smaller CPU build is enough: `{torch_builds.command(torch_builds.CPU)}`")
    return note(_CHECK, found, "; ".join(hints))
