"""Imports hivemind's `P2P` and `DHTProtocol` without torch.

Neither class needs torch, but the `__init__.py` files of three packages above them import it. `without_torch` therefore
puts empty stand-ins for those packages into `sys.modules` while it imports their submodules. If other code imports
hivemind later, the real `__init__.py` files run inside the same stand-ins, so that code gets the same classes as we do.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, module_from_spec
from types import ModuleType

_DEFERRED_PACKAGES = ("hivemind", "hivemind.dht", "hivemind.utils")
_FROM_UTILS = {"get_logger": "logging", "MSGPackSerializer": "serializer", "get_dht_time": "timed_storage"}
"""The names that the DHT's modules take from the package `hivemind.utils`, and the modules that define them."""


@contextmanager
def without_torch() -> Generator[None]:
    """Skip the three `__init__.py` files for imports in this block, unless hivemind is fully imported already."""
    if "hivemind" in sys.modules:
        yield
        return
    try:
        for name in _DEFERRED_PACKAGES:
            spec = find_spec(name)
            if spec is None:
                raise ModuleNotFoundError(f"No module named {name!r}", name=name)
            sys.modules[name] = module_from_spec(spec)
            if not isinstance(spec.loader, _SamePackage):
                spec.loader = _SamePackage(sys.modules[name])
                sys.meta_path.insert(0, spec.loader)
        for name, module_name in _FROM_UTILS.items():
            module = import_module(f"hivemind.utils.{module_name}")
            setattr(sys.modules["hivemind.utils"], name, getattr(module, name))
        yield
    finally:
        for name in _DEFERRED_PACKAGES:
            sys.modules.pop(name, None)


class _SamePackage(SourceFileLoader):
    """A finder and loader that makes a later import reuse the stand-in package, which has the loaded submodules."""

    def __init__(self, package: ModuleType) -> None:
        super().__init__(package.__name__, str(package.__file__))
        self._package = package

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return self._package.__spec__ if name == self.name else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._package
