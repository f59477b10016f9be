"""Installs the build of PyTorch that suits this machine's accelerator. `make setup` runs it in a new environment.

PyPI has only one build for Linux. It takes several gigabytes that a machine without an NVIDIA card never uses, and it
has no code for older cards. A build that is already installed is the user's choice, and stays.
"""

import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"
DETECTION_PACKAGES = (
    "base58",
    "blake3",
    "cryptography",
    "msgspec",
    "multiaddr",
    "nvidia-ml-py",
    "psutil",
    "rfc8785",
    "tomli-w",
    "typing-extensions",
)
"""The dependencies that `peers.machine.drivers` needs to detect an accelerator."""


def pip_install(*arguments: str, hide_errors: bool = False) -> bool:
    """Return whether pip has succeeded."""
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", *arguments]
    return subprocess.run(command, stderr=subprocess.DEVNULL if hide_errors else None, check=False).returncode == 0


def choose_build(root: Path) -> tuple[str | None, str]:
    """Return the name of a build, or None for PyPI's, and the hardware for which it is chosen.

    Args:
        root: The folder in which /dev, /sys and /proc are looked for.
    """
    from peers.machine import drivers, nvidia, torch_builds

    if sys.platform != "linux":
        return None, "this system"

    accelerator = drivers.detect_accelerator(root, built_for=frozenset())
    if accelerator is None:
        if drivers.has_nvidia_card(root):
            return None, "an NVIDIA GPU that has no driver yet"
        if shutil.which("sbatch"):
            return None, "a Slurm cluster, whose other nodes may have GPUs"
        return torch_builds.CPU, "a machine without a GPU"

    if accelerator.build == "CUDA":
        cuda = nvidia.best_cuda(nvidia.query_driver(root))
        return None if cuda == nvidia.USUAL_CUDA else torch_builds.cuda_build(cuda), accelerator.name
    return {"ROCm": torch_builds.ROCM, "XPU": torch_builds.XPU}.get(accelerator.build), accelerator.name


def install_build(build: str | None) -> bool:
    """Install a build, or else PyPI's, and return whether one is installed now."""
    from peers.machine import torch_builds

    if build is not None:
        requirement = torch_builds.requirement(build)
        # A mirror or a folder of wheels in pip's settings comes first, since such machines often reach nothing else.
        if pip_install(requirement, hide_errors=True):
            return True
        if pip_install(requirement, "--index-url", torch_builds.index_url(build)):
            return True
        print("That build could not be installed, so PyPI's follows. `tapestry doctor` says whether it suits.")
    return pip_install("--constraint", str(CONSTRAINTS), f"torch=={torch_builds.TORCH}")


def main() -> int:
    if any(distributions(name="torch")):
        return 0
    if not pip_install("--constraint", str(CONSTRAINTS), *DETECTION_PACKAGES):
        return 1

    build, hardware = choose_build(Path("/"))
    print(f"installing PyTorch's {build or 'default'} build, for {hardware}", flush=True)
    return 0 if install_build(build) else 1


if __name__ == "__main__":
    sys.exit(main())
