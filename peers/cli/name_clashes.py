"""Deals with other packages and modules that have the same name as one of Tapestry's.

Such a folder or file hides ours if it is on PYTHONPATH, or in the working directory of `python -m peers`. An installed
package may instead share our folder and overwrite its `__init__.py`, as opacus does with `benchmarks`. The processes
that Tapestry starts run with `python -P`, so they never search the working directory.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

_ROOT = Path(__file__).parents[2]
"""The folder that holds all of Tapestry's packages."""
REINSTALL = "install Tapestry again in an environment of its own, for example with `uv tool install`"


def describe_name_clash(package: str) -> str | None:
    """Return the cause and the remedy if something hides this package of Tapestry's, or None if nothing does."""
    impostor = _hidden_by(package)
    if impostor is None:
        return None
    return f"{impostor} hides Tapestry's package `{package}`: {_remedy(impostor.parent)}"


def pin_benchmarks() -> None:
    """Make this process import the modules of `benchmarks` from Tapestry's folder, whatever the search path holds.

    The package's `__init__.py` is not run: ours has no code, and another package may have replaced it.
    """
    spec = spec_from_file_location("benchmarks", _ROOT / "benchmarks/__init__.py")
    assert spec is not None
    sys.modules.setdefault("benchmarks", module_from_spec(spec))


def pin_benchmarks_for_workers() -> None:
    """Make the processes that a benchmark starts find Tapestry's `benchmarks` first."""
    if _hidden_by("benchmarks") is None:
        return
    sys.path.insert(0, str(_ROOT))  # `multiprocessing` hands this list to its workers
    os.environ["PYTHONPATH"] = os.pathsep.join([str(_ROOT), *_python_path()])


def _hidden_by(package: str) -> Path | None:
    """Return the foreign folder or file that importing this package would load, or None if there is none."""
    spec = PathFinder.find_spec(package)
    if spec is None:  # an editable installation has a finder of its own
        return None

    folders = list(spec.submodule_search_locations or ())
    if folders:
        location = Path(folders[0])
        if not any(location.glob("*.py")):  # a folder of data, such as a server's state, hides no module
            return None
    else:
        location = Path(spec.origin or package)

    is_ours = location.resolve() == (_ROOT / package).resolve()
    return None if is_ours else location


def _python_path() -> list[str]:
    text = os.environ.get("PYTHONPATH")
    return text.split(os.pathsep) if text else []


def _remedy(folder: Path) -> str:
    """Return advice on how to take a folder out of Python's search path."""
    if folder.resolve() in [Path(entry).resolve() for entry in _python_path()]:
        return "run this command without that folder in PYTHONPATH"
    if folder.resolve() == Path.cwd().resolve():
        return "run this command in another folder, or as `tapestry` instead of `python -m peers`"
    return REINSTALL
