"""Installs a Windows Python with Tapestry's libraries under Wine, and runs it without a network."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.paths import ROOT

COMPILER = "x86_64-w64-mingw32-gcc"
_LIBRARIES = ("--requirement", ROOT / "pyproject.toml", "pytest", "pytest-timeout", "hypothesis")
_RANDOM_BYTES = b"""
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *to, unsigned long long size) { return SystemFunction036(to, size); }
"""
"""Wine 8 lacks the library from which Rust's programs, such as cryptography, take random bytes."""
_OVERRIDES = "ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b;mscoree,mshtml=;winemenubuilder.exe=;winedbg.exe="
"""Prefers Microsoft's C runtime, which numpy needs, and turns off Wine's downloads, menus and debugger."""


def missing_programs() -> list[str]:
    return [name for name in ("wine", COMPILER, "micromamba", "unshare", "ip") if shutil.which(name) is None]


class Wine:
    """A Windows installation in one folder, which later runs reuse."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.python = self.folder / "python"
        self._prefix = self.folder / "prefix"

    def install(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if not (self.python / "python.exe").exists():
            create = ["micromamba", "create", "-qy", "-r", self.folder / "mamba", "-p", self.python]
            source = ["--platform", "win-64", "--override-channels", "-c", "conda-forge"]
            subprocess.run([*create, *source, "python=3.11"], check=True)

        packages = self.python / "Lib/site-packages"
        install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--constraint", ROOT / "constraints.txt"]
        target = ["--target", packages, "--python-platform", "windows", "--python-version", "3.11"]
        subprocess.run([*install, *target, *_LIBRARIES], check=True)

        library = self._prefix / "drive_c/windows/system32/bcryptprimitives.dll"
        if not library.exists():
            self._run("wineboot", "-i").check_returncode()
            self._run("winecfg", "-v", "win10").check_returncode()
        if not library.exists():  # Later versions of Wine bring their own.
            build = [COMPILER, "-shared", "-x", "c", "-", "-o", library, "-ladvapi32"]
            subprocess.run(build, input=_RANDOM_BYTES, check=True)

    def run_python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the Windows Python on the copy of the sources in `tree`, and capture its output."""
        return self._run(str(self.python / "python.exe"), *arguments)

    @property
    def tree(self) -> Path:
        return self.folder / "tree"

    def copy_sources(self) -> None:
        """Make a fresh copy of the sources, so that nothing built for Windows ends up in the checkout."""
        shutil.rmtree(self.tree, ignore_errors=True)
        ignored = shutil.ignore_patterns("__pycache__", "*.so", "results")
        for name in ("swarm", "peers", "benchmarks", "tests"):
            shutil.copytree(ROOT / name, self.tree / name, ignore=ignored)
        shutil.copy(ROOT / "pyproject.toml", self.tree)

    def _run(self, *command: str) -> subprocess.CompletedProcess[str]:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "LANG": "C.UTF-8",  # This is for Wine's file names. Windows programs still default to cp1252.
            "PYTHONHASHSEED": "0",
            "PYTHONPATH": f"Z:{self.tree}",
            "PYTHONPYCACHEPREFIX": f"Z:{self.folder}/bytecode",
            "WINEPREFIX": str(self._prefix),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": _OVERRIDES,
            "WINEPATH": f"Z:{self.python};Z:{self.python}/Library/bin",
        }
        # The server of this installation owns all sockets, so it must not outlive the namespace.
        script = 'ip link set lo up && wine "$@"; code=$?; wineserver -k; wineserver -w; exit $code'
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        return subprocess.run(
            ["unshare", "--net", *as_root, "sh", "-c", script, "sh", *command],
            cwd=self.tree,
            env=environment,
            input="",
            capture_output=True,
            encoding="cp1252",
            errors="replace",
            check=False,
        )
