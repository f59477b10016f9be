"""Lists the paths that a sandbox must expose for a Python program to run at all, on this machine and interpreter."""

import os
import sys
from collections.abc import Iterable
from pathlib import Path

from swarm.sandbox.package_folders import extension_modules, package_folders
from swarm.sandbox.shared_libraries import find_libraries, loaded_files

SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/opt/rocm", "/sys")
"""The folders in which only an administrator puts files."""
_SETTINGS = (
    *("/etc/ld.so.cache", "/etc/ld.so.conf", "/etc/ld.so.conf.d", "/etc/alternatives", "/etc/nsswitch.conf"),
    *("/etc/hosts", "/etc/passwd", "/etc/group", "/etc/localtime", "/etc/timezone", "/etc/mime.types", "/etc/OpenCL"),
)
_PARTS_OF_A_PREFIX = ("bin", "include", "lib", "lib64", "pyvenv.cfg")


def python_paths() -> tuple[str, ...]:
    """Return the system's programs and libraries, and this interpreter with its packages, their libraries and `swarm`.

    The paths keep the symbolic links through which Python reaches them, because a sandbox has to recreate those.
    """
    prefixes = (sys.prefix, sys.base_prefix, sys.exec_prefix, sys.base_exec_prefix)
    paths = [Path(folder) for folder in SYSTEM]
    for prefix in (*map(Path, prefixes), Path(sys.executable).resolve().parents[1]):
        paths += _installed_parts(prefix)

    # A virtual environment may reach its Python through links outside of every prefix, as those of uv do.
    programs = [Path(sys.executable), Path(getattr(sys, "_base_executable", "") or sys.executable)]
    standard_library = Path(os.__file__).resolve().parent
    packages = package_folders()
    library_path = [Path(folder) for folder in os.environ.get("LD_LIBRARY_PATH", "").split(":") if folder]
    swarm_folder = Path(__file__).resolve().parents[1]
    paths += [*programs, standard_library, *packages, *library_path, swarm_folder]
    # The root folder would expose every file.
    exposed = tuple(dict.fromkeys(str(path.absolute()) for path in paths if path != Path("/")))

    if sys.platform == "linux":
        exposed += _further_libraries(programs, (standard_library / "lib-dynload", *packages), exposed)
    return exposed


def _installed_parts(prefix: Path) -> list[Path]:
    """Return a prefix, or only its installed software if the user's own files are in it, as with `--prefix=$HOME`."""
    home = Path(os.path.realpath(os.environ.get("HOME", "/")))
    real_prefix = Path(os.path.realpath(prefix))
    if home.is_relative_to(real_prefix) or real_prefix == home / ".local":
        return [prefix / name for name in _PARTS_OF_A_PREFIX]
    return [prefix]


def _further_libraries(
    programs: Iterable[Path], module_folders: Iterable[Path], exposed: Iterable[str]
) -> tuple[str, ...]:
    """Return the shared libraries that Python and its compiled modules may load, and that are not exposed yet."""
    binaries = {*programs, *loaded_files()}
    for folder in module_folders:
        binaries.update(extension_modules(folder))

    exposed_folders = tuple(f"{path}/" for path in exposed)
    libraries: list[str] = []
    for library in map(str, find_libraries(binaries, SYSTEM)):
        is_exposed = library.startswith(exposed_folders) and os.path.realpath(library).startswith(exposed_folders)
        if not is_exposed:
            libraries.append(library)
    return tuple(libraries)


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
