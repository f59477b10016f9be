"""Finds the folders in which this Python's packages are installed.

`sys.path` may also name a user's project or home folder, which a sandbox must not expose. So a folder counts only
if it has the usual name, or holds nothing but installed packages, as after `pip install --target`.
"""

import os
import site
import sys
from pathlib import Path

_USUAL_NAMES = ("site-packages", "dist-packages")
_INSTALLERS_FILES = {"__pycache__", ".lock"}
"""What pip and uv leave beside the packages without recording it."""


def package_folders() -> list[Path]:
    """Return the folders of packages on `sys.path`, and those into which their packages are linked."""
    on_path = [Path(entry).absolute() for entry in sys.path if entry]
    folders = [*map(Path, site.getsitepackages()), *filter(_holds_only_packages, on_path)]
    folders = list(dict.fromkeys(folders))

    # Environments of Nix and Spack consist of links to each package's own prefix, and uv can link to its cache.
    real_folders: set[Path] = set()
    for folder in folders:
        for metadata in _find(folder, "*.dist-info/METADATA"):
            if metadata.is_symlink() or metadata.parent.is_symlink():
                real_folders.update(Path(os.path.realpath(metadata)).parents[1:2])
    return folders + sorted(filter(_holds_only_packages, real_folders))


def extension_modules(folder: Path) -> list[Path]:
    """Return the compiled modules in a folder and directly in its packages. A deeper search would take too long."""
    return [*_find(folder, "*.so"), *_find(folder, "*/*.so")]


def _holds_only_packages(folder: Path) -> bool:
    if folder.name in _USUAL_NAMES:
        return True
    records = _find(folder, "*.dist-info/RECORD")
    if not records:
        return False

    installed = set(_INSTALLERS_FILES)
    try:
        for record in records:
            for line in record.read_text(encoding="utf-8", errors="replace").splitlines():
                # pip records a script as ../../bin/NAME, although --target puts `bin` into the folder.
                path = line.partition(",")[0].replace("../", "")
                installed.add(path.partition("/")[0])
        return all(path.name in installed for path in folder.iterdir())
    except OSError:
        return False


def _find(folder: Path, pattern: str) -> list[Path]:
    try:
        return list(folder.glob(pattern))
    except OSError:
        return []
