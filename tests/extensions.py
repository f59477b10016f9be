"""Compiles a C extension of `swarm/vector` by hand, for one instruction set or from the sources of another release."""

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
"""Builds that the installed extension does not exercise, because it always picks the best instruction set.

"baseline" is what the oldest CPUs run. "fused" has multiply-add instructions and the compiler's own defaults, like a
build on aarch64 without our flags.
"""


def compile_into(folder: Path, source: Path, *flags: str) -> Path:
    """Compile a C file into an extension module in `folder`, and return its path."""
    library = folder / f"{source.stem}.abi3.so"
    command = ["cc", "-O3", "-fno-math-errno", "-shared", "-fPIC", f"-I{_HEADERS}", *flags, source, "-o", library]
    subprocess.run(command, capture_output=True, check=True, timeout=300)
    return library


def build_extension(target: str, name: str, folder: Path) -> Any:
    """Build and load `swarm.vector.NAME` for one of `TARGETS`, or skip the test if this machine cannot."""
    if not CAN_COMPILE or platform.system() != "Linux":
        pytest.skip("needs Linux with a C compiler and Python's headers")

    flags = []
    if target == "fused" and platform.machine() == "x86_64":
        cpu_features = set(Path("/proc/cpuinfo").read_text().split())
        if not {"avx2", "fma"} <= cpu_features:
            pytest.skip("this CPU has no AVX2 with multiply-add")
        flags = ["-mavx2", "-mfma"]

    library = compile_into(folder, extension_source(name), "-DVECTORISED=", *flags)
    spec = importlib.util.spec_from_file_location(name, library)
    assert spec is not None
    return importlib.util.module_from_spec(spec)


def extension_source(name: str) -> Path:
    """Return the C file of `swarm.vector.NAME`."""
    return Path(swarm.vector.__file__).with_name(f"{name}.c")
