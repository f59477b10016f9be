"""A Windows machine under Wine, on which uv installs Tapestry's wheel without a network, a compiler or git."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PureWindowsPath
from subprocess import DEVNULL
from zipfile import ZipFile

import psutil

from scripts.windows_wheel import COMPILER
from tests.paths import ROOT

LIMIT_S = 900.0
"""The longest wait for anything. Wine opens files slowly, so on a busy machine importing torch takes minutes."""
PYTHON = r"C:\tools\tapestry-swarm\Scripts\python.exe"
TAPESTRY = r"C:\bin\tapestry.exe"

_TEST_TOOLS = ("pytest", "pytest-timeout", "hypothesis")
_WITHOUT_WHEELS = ("varint", "python-baseconv")
"""Dependencies in pure Python that publish only their sources."""
_RANDOM_BYTES = b"""
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *to, unsigned long long size) { return SystemFunction036(to, size); }
"""
"""Wine 8 lacks the library from which Rust's programs, such as cryptography, take random bytes."""
_OVERRIDES = "ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b;mscoree,mshtml=;winemenubuilder.exe=;winedbg.exe="
"""Prefers Microsoft's C runtime, which numpy needs, and turns off Wine's downloads, menus and debugger."""
_SITECUSTOMIZE = """
import _winapi, sys
del _winapi.CopyFile2
sys.modules["_wmi"] = None
"""
"""Wine 8 crashes in `CopyFile2` and in WMI queries. Without them, `shutil` and `platform` use their fallbacks."""


def missing_programs() -> list[str]:
    return [name for name in ("wine", COMPILER, "micromamba", "unshare", "ip") if shutil.which(name) is None]


class Wine:
    """A Windows installation in one folder, which later runs reuse."""

    def __init__(self, folder: Path, prefix_name: str = "prefix") -> None:
        self.folder = folder.resolve()
        self._prefix = self.folder / prefix_name
        self.drive = self.folder / "prefix/drive_c"
        self.tree = self.drive / "tree"
        """Has the tests but not Tapestry's sources, so that the tests import the installed wheel."""
        self._python = self.folder / "python"
        self._downloads = self.folder / "downloads"
        self._dist = self.folder / "dist"

    @property
    def wheel(self) -> Path:
        (path,) = self._dist.glob("*.whl")
        return path

    def build_and_download(self) -> None:
        """Build the wheel and download its pinned dependencies. Only this step uses the network."""
        shutil.rmtree(self._dist, ignore_errors=True)
        build = [sys.executable, "-m", "scripts.windows_wheel", "--cache", self.folder, "--out", self._dist]
        subprocess.run(build, cwd=ROOT, check=True)

        # pip would evaluate the dependencies' markers for Linux, so uv lists the packages.
        pins = self.folder / "pins.txt"
        target = ["--python-platform", "windows", "--python-version", "3.14", "--constraint", ROOT / "constraints.txt"]
        resolve = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", *target, "--output-file", pins]
        tools = "\n".join(("uv", *_TEST_TOOLS))
        subprocess.run([*resolve, ROOT / "pyproject.toml", "-"], input=tools, text=True, check=True)

        download = [sys.executable, "-m", "pip", "download", "-qq", "--no-deps", "--dest", self._downloads]
        formats = ["--only-binary", ":all:", "--no-binary", ",".join(_WITHOUT_WHEELS)]
        platform = ["--platform", "win_amd64", "--python-version", "3.14"]
        subprocess.run([*download, *formats, *platform, "--requirement", pins], check=True)

    @contextmanager
    def booted(self) -> Iterator[None]:
        """Keep Wine's server running. It owns all sockets, so call this inside the lab's network namespace."""
        self._copy_tests()
        (self._python / "Lib/sitecustomize.py").write_text(_SITECUSTOMIZE, encoding="utf-8")
        is_set_up = self.drive / "set-up"
        if not is_set_up.exists():
            with self._server():  # Some settings apply only from the next start on.
                self._set_up_windows()
            is_set_up.touch()
        with self._server():
            yield

    @contextmanager
    def second_machine(self) -> Iterator[Wine]:
        """Boot the same drive under a server of its own, which can restart without ending this machine's programs."""
        second = Wine(self.folder, "second-prefix")
        shutil.rmtree(second._prefix, ignore_errors=True)
        # In the file `wineserver`, Debian's Wine names the folder of its server's socket.
        not_copied = shutil.ignore_patterns(self.drive.name, "wineserver")
        shutil.copytree(self._prefix, second._prefix, symlinks=True, ignore=not_copied)
        (second._prefix / self.drive.name).symlink_to(self.drive)
        with second._server():
            yield second

    def has_open_connections(self) -> bool:
        """Return whether the server holds any TCP socket."""
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.name().startswith("wineserver") and process.environ()["WINEPREFIX"] == str(self._prefix):
                    return bool(process.net_connections("tcp"))
        raise AssertionError(f"Wine's server for {self._prefix} has ended")

    def reboot(self) -> None:
        self._stop_server()
        self._start_server()

    @contextmanager
    def _server(self) -> Iterator[None]:
        try:
            self._start_server()
            yield
        finally:
            self._stop_server()

    def _start_server(self) -> None:
        subprocess.run([*self._environment(), "wineserver", "--persistent"], check=True)
        # The services that this starts would keep a pipe for the output open.
        subprocess.run(self.command("wineboot"), stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL, check=True)

    def _stop_server(self) -> None:
        subprocess.run([*self._environment(), "wineserver", "--kill"], check=False)
        subprocess.run([*self._environment(), "wineserver", "--wait"], check=False)

    def install(self) -> None:
        """Install the wheel as the manual says, but from the downloaded files and together with pytest."""
        uv = self.drive / "bin/uv.exe"
        uv.parent.mkdir(exist_ok=True)
        with ZipFile(max(self._downloads.glob("uv-*.whl"))) as archive:
            (name,) = (name for name in archive.namelist() if name.endswith("/uv.exe"))
            uv.write_bytes(archive.read(name))

        self.output_of(
            *("uv", "tool", "install", self.wheel, "--reinstall-package", "tapestry-swarm"),
            *("--python", self._python / "python.exe", "--with", ",".join(_TEST_TOOLS)),
            *("--offline", "--no-index", "--find-links", self._downloads, "--constraints", ROOT / "constraints.txt"),
        )

    def command(self, *argv: object, label: str = "") -> list[str]:
        """Return the Linux command that runs a Windows one. Its processes inherit `label` as LAB_LABEL."""
        words = [self._windows_path(word) if isinstance(word, Path) else str(word) for word in argv]
        return [*self._environment(), f"LAB_LABEL={label}", "wine", *words]

    def run(self, *argv: object, limit_s: float = LIMIT_S) -> subprocess.CompletedProcess[str]:
        """Run a Windows command to its end, and capture its output."""
        command = self.command(*argv)
        return subprocess.run(command, input="", capture_output=True, errors="replace", timeout=limit_s, check=False)

    def output_of(self, *argv: object) -> str:
        """Return the output of a Windows command, which must succeed."""
        done = self.run(*argv)
        assert done.returncode == 0, f"{argv} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout

    def _set_up_windows(self) -> None:
        self.output_of("winecfg", "-v", "win10")
        # This driver needs no display for the hidden window through which a peer learns of a sign-out.
        self.output_of("reg", "add", r"HKCU\Software\Wine\Drivers", "/v", "Graphics", "/d", "null", "/f")
        library = self.drive / "windows/system32/bcryptprimitives.dll"
        if not library.exists():  # Later versions of Wine bring their own.
            build = [COMPILER, "-shared", "-x", "c", "-", "-o", library, "-ladvapi32"]
            subprocess.run(build, input=_RANDOM_BYTES, check=True)

    def _copy_tests(self) -> None:
        shutil.rmtree(self.tree / "tests", ignore_errors=True)
        shutil.copytree(ROOT / "tests", self.tree / "tests", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", self.tree)

    def _windows_path(self, path: Path) -> str:
        if path.is_relative_to(self.drive):
            return str(PureWindowsPath("C:/", path.relative_to(self.drive)))
        return str(PureWindowsPath("Z:", path))

    def _environment(self) -> list[str]:
        """Return the start of a command that runs a program in this installation."""
        variables = {
            "PATH": os.environ["PATH"],
            "HOME": self.folder,
            "LANG": "C.UTF-8",  # This is for Wine's file names. Windows programs still default to cp1252.
            "OMP_NUM_THREADS": "1",
            "KMP_AFFINITY": "disabled",  # Wine lacks a call with which torch's OpenMP examines the processors.
            "UV_TOOL_DIR": r"C:\tools",
            "UV_TOOL_BIN_DIR": r"C:\bin",
            "WINEPREFIX": self._prefix,
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": _OVERRIDES,
            "WINEPATH": rf"C:\bin;Z:{self._python};Z:{self._python}/Library/bin",
        }
        assignments = [f"{name}={value}" for name, value in variables.items()]
        # From drive Z, a path such as /proc would lead to Linux's.
        return ["env", "--ignore-environment", f"--chdir={self.tree}", *assignments]
