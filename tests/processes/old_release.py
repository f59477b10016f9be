"""Installs an earlier release from the git history beside this one."""

import compileall
import io
import os
import subprocess
import tarfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.compat.released.stored import FIRST
from tests.extensions import CAN_COMPILE, compile_into
from tests.paths import ROOT
from tests.processes.commands import COMMAND

KERNELS = Path("swarm/vector/_kernels.c")
RELEASE_0_8 = "7b796c8"
RELEASE_0_9 = "4de837a"
RELEASE_0_10 = "ba25376"
RELEASE_0_11 = "56a979c"
QUICK_BUILD = ("-O1",)
"""Compiler flags for runs of tiny models, whose kernels take longer to optimise than to run."""
MEMFD_CREATE = "import ctypes, os\nos.memfd_create = lambda name: ctypes.CDLL(None).memfd_create(name.encode(), 1)\n"
"""Releases before 0.9 need this function, which conda-forge's Python lacks. The flag is MFD_CLOEXEC."""
JIT_SCRIPT = """
import sys

class RestoreJitScript:
    def find_spec(self, name, path=None, target=None):
        if name == "hivemind":
            import torch
            vars(torch.jit).setdefault("script", lambda function: function)

sys.meta_path.insert(0, RestoreJitScript())
"""
"""Releases before 0.9 also import all of hivemind, which needs a decorator that PyTorch has since removed."""


def install_release(commit: str, folder: Path, *further_paths: str, c_flags: Sequence[str] = ()) -> Sequence[str]:
    """Unpack the packages of a release and `further_paths` into `folder`, and return its command `tapestry`.

    `c_flags` go to the compiler of its kernels. The test is skipped if the history does not have the commit.
    """
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "swarm", "peers", "bootstrap", "benchmarks", *further_paths],
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        pytest.skip(f"the history of commit {commit} is not here: {archive.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as sources:
        sources.extractall(folder, filter="data")

    if commit in (FIRST, RELEASE_0_8):
        memfd_create = "" if hasattr(os, "memfd_create") else MEMFD_CREATE
        (folder / "sitecustomize.py").write_text(memfd_create + JIT_SCRIPT)
    if CAN_COMPILE:  # without its C kernels, every process of the release would import torch
        compile_into(folder / KERNELS.parent, folder / KERNELS, "-ffp-contract=off", *c_flags)
    compileall.compile_dir(folder, quiet=1)  # once, instead of in every process
    return ("env", f"PYTHONPATH={folder}", *COMMAND)
