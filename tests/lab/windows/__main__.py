"""Runs the Windows side of `swarm.platform` under Wine, and compares the cross-built kernels' bits with Linux's.

It needs micromamba, and Debian's wine, wine64, gcc-mingw-w64-x86-64-win32 and iproute2. No whole peer runs here. Wine
also cannot show the behaviour of NTFS, of a real virus scanner or of a console, nor any speed.
"""

import argparse
import json
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.lab.windows.kernel_bits import all_digests
from tests.lab.windows.wine import COMPILER, Wine, missing_programs
from tests.paths import ROOT

TESTS = ("tests/unit/platform", "tests/lab/windows/windows_only.py")


def build_kernels(wine: Wine) -> None:
    """Build the extension modules for Windows, with the same flags as for Linux."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    for module in settings["tool"]["setuptools"]["ext-modules"]:
        flags = ["-shared", *module["extra-compile-args"], "-DMS_WIN64", "-I", wine.python / "include"]
        inputs = [*module["sources"], wine.python / "python3.dll"]
        output = module["name"].replace(".", "/") + ".pyd"
        subprocess.run([COMPILER, *flags, *inputs, "-o", output], cwd=wine.tree, check=True)


def compare_kernels(wine: Wine) -> bool:
    done = wine.run_python("-m", "tests.lab.windows.kernel_bits")
    if done.returncode:
        print(done.stderr)
        return False
    on_windows = json.loads(done.stdout)
    on_linux = all_digests()
    different = [case for case in on_linux if on_windows[case] != on_linux[case]]
    print(f"{len(on_linux) - len(different)} of {len(on_linux)} kernel cases give Linux's bits")
    for case in different:
        print(f"differs: {case}")
    return not different


def run_tests(wine: Wine) -> bool:
    # conftest.py prepares whole peers on POSIX.
    done = wine.run_python("-m", "pytest", "--noconftest", "--timeout", "120", "--tb=short", *TESTS)
    print(done.stdout, done.stderr)
    return done.returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, required=True, help="where to keep the Windows installation")
    wine = Wine(parser.parse_args().folder)
    missing = missing_programs()
    if missing:
        sys.exit(f"missing programs: {', '.join(missing)}. `--help` names their packages")

    wine.copy_sources()
    wine.install()
    build_kernels(wine)
    passed = [compare_kernels(wine), run_tests(wine)]
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
