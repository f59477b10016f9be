"""Finds other projects' programs for tests. One that is not on PATH is installed below the virtual environment."""

import fcntl
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path


def find_program(name: str, package: str, version: str) -> str | Path:
    """Return a program from PATH, or else from conda-forge's CPU build of a package."""
    return shutil.which(name) or _install_once(package, version) / name


def _install_once(package: str, version: str) -> Path:
    """Install a package unless an earlier test has done so, and return the folder with its programs."""
    prefix = Path(sys.prefix) / f"{package}-{version}"
    success_marker = prefix / "installed"
    with open(f"{prefix}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests may run in several processes
        if not success_marker.exists():
            if shutil.which("micromamba") is None:
                raise RuntimeError(f"this needs {package}: put its programs on PATH, or micromamba to install them")
            shutil.rmtree(prefix, ignore_errors=True)
            channel = ("--override-channels", "-c", "conda-forge")
            run_program("micromamba", "create", "-y", "-p", prefix, *channel, f"{package}={version}=cpu*")
            success_marker.touch()
    return prefix / "bin"


def run_program(*command: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Run a command and return its output. If it fails, raise an error that quotes the end of its stderr."""
    process = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=600, env=env)
    if process.returncode:
        errors = process.stderr.decode(errors="replace")
        raise RuntimeError(f"{command[0]} ended with {process.returncode}: {errors[-2000:]}")
    return process.stdout.decode(errors="replace")
