"""PyTorch's builds for each kind of accelerator: the one that is installed, and the command that installs another.

Reads torch's files and imports no torch, which takes seconds.
"""

import re
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

from swarm.runtime.install_commands import pip_command

TORCH = "2.13.0"
"""The version in constraints.txt. Other versions come in other builds."""
CPU, ROCM, XPU = "cpu", "rocm7.2", "xpu"
"""PyTorch's names of builds. Each is the local part of a version, and a folder of its package index."""

_INDEX = "https://download.pytorch.org/whl"
_SHARED_FILES = ("cudnn", "cusparselt", "nccl", "nvshmem")
"""NVIDIA's packages of these libraries have the same file names for CUDA 12 and 13, and overwrite each other."""


def installed() -> dict[str, str]:
    """The version of each of CUDA, ROCm and XPU that the installed torch is built for."""
    found = find_spec("torch")
    if found is None or found.origin is None:
        return {}
    text = Path(found.origin).with_name("version.py").read_text()
    names = {"cuda": "CUDA", "hip": "ROCm", "xpu": "XPU"}
    return {names[name]: version for name, version in re.findall(r"^(cuda|hip|xpu)\b[^=\n]*= '(.*)'", text, re.M)}


def command(build: str) -> str:
    """The shell command that puts this build in place of the installed one, in this Python's environment."""
    install, uninstall = pip_command("install"), pip_command("uninstall")
    # Without the build in the version, pip would be satisfied by any installed build.
    line = f"{install} torch=={TORCH}+{build} --index-url {_INDEX}/{build}"
    # The build's libraries that an earlier build has left. Pip takes them for whole, and would not restore them.
    names = (f"nvidia-{library}-{build[: len('cu13')]}" for library in _SHARED_FILES)
    stale = [name for name in names if any(distributions(name=name))]
    return f"{uninstall} {' '.join(stale)} && {line}" if stale else line
