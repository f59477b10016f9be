"""Compiles a C file of `swarm/vector` by hand: for one instruction set, or from the sources of another release."""

import importlib.util
import platform
import shutil
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

import pytest

import swarm.vector

_HEADERS = Path(sysconfig.get_path("include"))
CAN_COMPILE = shutil.which("cc") is not None and (_HEADERS / "Python.h").exists()
TARGETS = ("baseline", "fused")
"""An installed module runs the best of its instruction sets. The baseline is what the oldest CPUs get from it. `fused`
has multiply-add instructions and the compiler's own defaults, as a build on aarch64 without our flags has."""


def compile_into(folder: Path, source: Path, *flags: str) -> Path:
    """Returns the module's file. Raises CalledProcessError."""
    built = folder / f"{source.stem}.abi3.so"
    command = ["cc", "-O3", "-fno-math-errno", "-shared", "-fPIC", f"-I{_HEADERS}", *flags, source, "-o", built]
    subprocess.run(command, capture_output=True, check=True, timeout=300)
    return built


def build_extension(target: str, name: str, folder: Path) -> Any:
    """The module `swarm.vector.NAME` for one of `TARGETS`. Skips the test where this machine cannot have it."""
    if not CAN_COMPILE or platform.system() != "Linux":
        pytest.skip("needs Linux with a C compiler and Python's headers")
    flags = ("-mavx2", "-mfma") if target == "fused" and platform.machine() == "x86_64" else ()
    if flags and not {"avx2", "fma"} <= set(Path("/proc/cpuinfo").read_text().split()):
        pytest.skip("this CPU has no AVX2 with multiply-add")
    built = compile_into(folder, extension_source(name), "-DVECTORISED=", *flags)
    spec = importlib.util.spec_from_file_location(name, built)
    assert spec is not None
    return importlib.util.module_from_spec(spec)


def extension_source(name: str) -> Path:
    return Path(swarm.vector.__file__).with_name(f"{name}.c")
