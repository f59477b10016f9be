"""Keeps a torchvision or torchaudio that does not load from breaking transformers.

Both are compiled for one release of torch, and an installer that replaces torch leaves them behind. transformers
imports them whenever they are installed, even for a model of text, and then fails with a message that names neither.
Tapestry needs neither, so it makes a broken one look uninstalled.

Only an import shows whether one works, and that loads torch. So the check waits until transformers is imported.
"""

import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType

from swarm.errors import first_line
from swarm.runtime.install_commands import pip_command

_PACKAGES = ("torchvision", "torchaudio")
_FIRST_USER = "transformers.utils"
"""transformers imports this module before it looks for any optional package."""


def hide_broken_packages() -> None:
    """Hide the broken packages just before transformers looks for them, or at once if it has been imported."""
    if not _unchecked_packages():
        return
    if _FIRST_USER in sys.modules:
        _check_packages()
    else:
        sys.meta_path.insert(0, _Finder())


def _unchecked_packages() -> list[str]:
    return [name for name in _PACKAGES if name not in sys.modules and find_spec(name) is not None]


def _check_packages() -> None:
    for name in _unchecked_packages():
        try:
            import_module(name)
        except Exception as error:  # noqa: BLE001 - the kind of error depends on the two releases
            sys.modules[name] = None  # pyright: ignore[reportArgumentType]
            uninstall = f"{pip_command('uninstall')} {name}"
            warnings.warn(
                f"{name} does not load ({first_line(error)}), so Tapestry has hidden it from this process. Install "
                f"the release that matches your torch, or remove it with `{uninstall}`",
                stacklevel=1,
            )


class _Finder(MetaPathFinder):
    """Gives `_FIRST_USER` a loader that checks first. A finder must not import, because it holds the global lock."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != _FIRST_USER:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        _check_packages()
        super().exec_module(module)
