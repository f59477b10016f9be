"""Builds the wheel for Windows on Linux: `make wheel`.

It needs Debian's gcc-mingw-w64-x86-64-win32, and micromamba, which fetches a Windows Python for its headers.
Microsoft's compiler cannot build the kernels, because they use GCC's extensions.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import warnings
from contextlib import chdir
from pathlib import Path
from runpy import run_path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).parents[1]
COMPILER = "x86_64-w64-mingw32-gcc"
_FLAGS_BY_INSTRUCTION_SET = {
    "baseline": (),
    # On Windows, GCC does not align the stack to 32 bytes, yet it spills AVX registers with moves that require that.
    "avx2": ("-mavx2", "-Wa,-muse-unaligned-vector-move"),
}


def fetch_python(cache: Path) -> Path:
    """Return the folder of a Windows Python in `cache`. It is the oldest version that the wheel supports."""
    python = cache / "python"
    if not (python / "python.exe").exists():
        create = ["micromamba", "create", "-qy", "-r", cache / "mamba", "-p", python]
        source = ["--platform", "win-64", "--override-channels", "-c", "conda-forge"]
        subprocess.run([*create, *source, "python=3.14"], check=True)
    return python


def compile_extension(extension: Extension, python: Path, library: Path) -> None:
    """Compile a module once for each instruction set, and link the builds with the code that chooses one."""
    compiler = [COMPILER, "-DMS_WIN64", "-I", python / "include", *extension.extra_compile_args]
    entry_point = f"PyInit_{library.stem}"
    link = [*compiler, "-shared", "-s", f"-DINIT={entry_point}", Path(__file__).with_name("dispatch.c")]
    with tempfile.TemporaryDirectory() as folder:
        for instruction_set, flags in _FLAGS_BY_INSTRUCTION_SET.items():
            renamed = f"{entry_point}_{instruction_set}"
            object_file = Path(folder, f"{instruction_set}.o")
            build = [*compiler, *flags, f"-D{entry_point}={renamed}", "-c", *extension.sources]
            subprocess.run([*build, "-o", object_file], check=True)
            link += [f"-DINIT_{instruction_set.upper()}={renamed}", object_file]
        subprocess.run([*link, python / "python3.dll", "-o", library], check=True)


def build_wheel(python: Path, out: Path) -> Path:
    """Build the wheel into the folder `out`, and return its path. A kernel that does not compile is an error."""

    class CrossBuild(build_ext):
        def run(self) -> None:
            for extension in self.extensions:
                library = Path(self.build_lib, *extension.name.split(".")).with_suffix(".pyd")
                compile_extension(extension, python, library)

    # The standard interface to setuptools cannot cross-compile, so this calls the pinned version directly.
    warnings.filterwarnings("ignore", "setup.py install is deprecated")
    warnings.filterwarnings("ignore", ".*pyproject.toml.*experimental")
    # In a folder of an earlier build, setuptools would also pack Linux's kernels and deleted modules.
    with tempfile.TemporaryDirectory() as folder, chdir(ROOT):
        commands = [
            *("egg_info", "--egg-base", folder),
            *("build", "--build-base", folder),
            *("bdist_wheel", "--plat-name", "win_amd64", "--dist-dir", folder),
        ]
        version = run_path("swarm/version.py")["source_version"](ROOT)
        setup(
            script_name="setup.py",
            script_args=["--quiet", *commands],
            version=version,
            cmdclass={"build_ext": CrossBuild},
        )
        (wheel,) = Path(folder).glob("*.whl")
        out.mkdir(parents=True, exist_ok=True)
        return Path(shutil.copy(wheel, out))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="the folder for the wheel")
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache/windows", help="where to keep the Windows Python")
    options = parser.parse_args()
    if shutil.which(COMPILER) is None:
        sys.exit("MinGW is missing: apt-get install gcc-mingw-w64-x86-64-win32")
    if shutil.which("micromamba") is None:
        sys.exit("micromamba is missing: install it, and put it on your PATH")

    python = fetch_python(options.cache.resolve())
    print(build_wheel(python, options.out.resolve()))


if __name__ == "__main__":
    main()
