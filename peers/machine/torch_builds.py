"""Finds out which accelerators the installed torch is built for, and words the command that installs another build.

It reads torch's files instead of importing torch, which takes seconds.
"""

import re
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

from swarm.runtime.install_commands import pip_command
from swarm.text.escaping import shell_word

TORCH = "2.16.0"
"""The version that `make setup` installs, in every build that it has."""
OLDEST_TORCH = "2.13.0"
"""The oldest supported version, which supplies the other builds."""
# PyTorch's names of builds. Each is the local part of a version, and a folder of its package index.
CPU = "cpu"
ROCM = "rocm7.2"
XPU = "xpu"

_BUILDS_OF_OLDEST_TORCH = ("cu126", ROCM)
"""Builds for CUDA 12.6, the last for cards before Turing, end with 2.14. Names for ROCm change with the version."""
_INDEX = "https://download.pytorch.org/whl"
_CLASHING_LIBRARIES = ("cudnn", "cusparselt", "nccl", "nvshmem")
"""NVIDIA's packages of these libraries have the same file names for CUDA 12 and 13, and overwrite each other."""


def installed() -> dict[str, str]:
    """Return those of "CUDA", "ROCm" and "XPU" that the installed torch is built for, each with its version."""
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return {}
    source = Path(spec.origin).with_name("version.py").read_text(encoding="utf-8")
    names = {"cuda": "CUDA", "hip": "ROCm", "xpu": "XPU"}
    assignments = re.findall(r"^(cuda|hip|xpu)\b[^=\n]*= '(.*)'", source, re.MULTILINE)
    return {names[variable]: version for variable, version in assignments}


def cuda_build(cuda: str) -> str:
    """Return the name of the build for a CUDA version, such as "cu126" for "12.6"."""
    return f"cu{cuda.replace('.', '')}"


def index_url(build: str) -> str:
    """Return the address of PyTorch's package index for a build."""
    return f"{_INDEX}/{build}"


def requirement(build: str) -> str:
    """Return pip's requirement for a build. Without the build in the version, any installed one would satisfy pip."""
    version = OLDEST_TORCH if build in _BUILDS_OF_OLDEST_TORCH else TORCH
    return f"torch=={version}+{build}"


def command(build: str) -> str:
    """Return the shell command that replaces the torch in this Python's environment with the given build."""
    install = f"{pip_command('install')} {requirement(build)} --index-url {shell_word(index_url(build))}"

    # This build's libraries may remain from an earlier installation, with their files overwritten. Pip would consider
    # them intact and not restore them, so they are removed first.
    cuda_major = build[: len("cu13")]
    packages = (f"nvidia-{library}-{cuda_major}" for library in _CLASHING_LIBRARIES)
    stale = [package for package in packages if any(distributions(name=package))]
    if stale:
        return f"{pip_command('uninstall')} {' '.join(stale)} && {install}"
    return install
