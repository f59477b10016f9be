"""Lists the paths that a sandbox must expose for a Python program to run at all, on this machine and interpreter."""

import os
import site
import sys
from collections.abc import Iterable
from pathlib import Path

SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/opt/rocm", "/sys")
"""The folders in which only an administrator puts files."""
_SETTINGS = (
    *("/etc/ld.so.cache", "/etc/ld.so.conf", "/etc/ld.so.conf.d", "/etc/alternatives", "/etc/nsswitch.conf"),
    *("/etc/hosts", "/etc/passwd", "/etc/group", "/etc/localtime", "/etc/timezone", "/etc/mime.types", "/etc/OpenCL"),
)


def python_paths() -> tuple[str, ...]:
    """Return the folders of the system's programs and libraries, this interpreter and its packages, and `swarm`."""
    prefixes = (sys.prefix, sys.base_prefix, sys.exec_prefix, str(Path(sys.executable).resolve().parents[1]))
    packages = (path for path in sys.path if Path(path).name in ("site-packages", "dist-packages"))
    libraries = (path for path in os.environ.get("LD_LIBRARY_PATH", "").split(":") if path)
    swarm_folder = str(Path(__file__).resolve().parents[1])
    paths = (*SYSTEM, *prefixes, *site.getsitepackages(), *packages, *libraries, swarm_folder)
    # A prefix can be the root folder, which would expose every file.
    return tuple(dict.fromkeys(str(Path(path).absolute()) for path in paths if path not in ("", "/")))


def system_settings() -> tuple[str, ...]:
    """Return the few files in /etc that a program without a network reads. The rest may hold secrets."""
    return tuple(path for path in _SETTINGS if Path(path).exists())


def program_paths(argv: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that a command line needs.

    A program in a virtual environment needs the whole environment, and a Python script needs its folder for imports.
    Any other argument that names a file or folder needs just that.
    """
    paths: list[str] = []
    for argument in argv:
        path = Path(argument).absolute()
        if path.parent.name == "bin" and (path.parents[1] / "pyvenv.cfg").exists():
            paths.append(str(path.parents[1]))
        elif path.is_dir():
            paths.append(str(path))
        elif path.is_file():
            paths.append(str(path.parent if path.suffix == ".py" else path))
    return tuple(paths)


def find_overlap(hidden: Iterable[Path], exposed: Iterable[str]) -> tuple[str, str] | None:
    """Return a folder that should be hidden and an exposed path of which one contains the other, or else None.

    Symbolic links are resolved first, so that a link cannot disguise an overlap.
    """
    real_exposed = [Path(os.path.realpath(path)) for path in exposed]
    for folder in hidden:
        real_folder = Path(os.path.realpath(folder))
        for path in real_exposed:
            if real_folder.is_relative_to(path) or path.is_relative_to(real_folder):
                return str(folder), str(path)
    return None
