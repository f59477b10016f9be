"""Shortens the imports that the tests of one CI run repeat in hundreds of processes, above all torch and transformers.

`python -m tests.quick_imports` copies this file into the virtual environment, where sandboxed processes find it too.
It acts only where TAPESTRY_QUICK_IMPORTS is set, as in `.ci/run`. Processes give the same answers as without it.
"""

import atexit
import gc
import marshal
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import source_hash
from types import CodeType, FrameType, ModuleType, SimpleNamespace

_INSTALLED = "_tapestry_quick_imports"
_MODELS = f"{_INSTALLED}.models"
_METHODS = f"{os.path.dirname(__file__)}/{_INSTALLED}.methods"
_FILES = SourceFileLoader(_INSTALLED, __file__)
"""Reads and writes files as imports do, so that tests which replace `open` do not notice."""


def _collect_less() -> None:
    """Collect garbage less often, because it takes a fifth of the import time, and up to two seconds at exit."""
    gc.set_threshold(20_000)  # as in pytest's own process
    atexit.register(_skip_final_collection)


def _skip_final_collection() -> None:
    if "triton" not in sys.modules:  # Triton would report its frozen objects as leaks.
        gc.freeze()


def _name_callers_directly(module: ModuleType) -> None:
    """Replace torch's lookup of the file and line of a custom operator, which searches all modules for source text."""

    def get_source(stacklevel: int) -> str:
        frame = sys._getframe(stacklevel)
        return f"{frame.f_code.co_filename}:{frame.f_lineno}"

    module.get_source = get_source


def _find_modules_by_name(module: ModuleType) -> None:
    """Replace torch's lookup of the module that registers an operator, which resolves the paths of all modules."""
    inspect = module.inspect

    def getmodule(target: object) -> ModuleType | None:
        if isinstance(target, FrameType):
            named = sys.modules.get(target.f_globals.get("__name__"))
            if getattr(named, "__file__", None) == target.f_code.co_filename:
                return named
        return inspect.getmodule(target)

    module.inspect = SimpleNamespace(**vars(inspect) | {"getmodule": getmodule})


def _compile_methods_once(module: ModuleType) -> None:
    """Cache the bytecode of the methods that `dataclasses` generates, of which a trainer would compile thousands."""

    def run(source: str, global_names: dict[str, object], local_names: dict[str, object]) -> None:
        exec(_compiled(source), global_names, local_names)

    module.exec = run


def _compiled(source: str) -> CodeType:
    """Return the bytecode of a source text, from a cache that works like `__pycache__` and may be read-only too."""
    path = f"{_METHODS}/{source_hash(source.encode()).hex()}"
    with suppress(OSError, EOFError, ValueError):
        stored_source, code = marshal.loads(_FILES.get_data(path))
        if stored_source == source:
            return code

    code = compile(source, "<string>", "exec", dont_inherit=True)
    if not sys.dont_write_bytecode:
        _FILES.set_data(path, marshal.dumps((source, code)))  # atomic, and silent if it fails
    return code


def _list_models_once(module: ModuleType) -> None:
    """Use a stored list of transformers' models, for which it would read all their sources twice in every process."""
    scan = module.create_import_structure_from_path
    packages = os.path.dirname(__file__)

    def listed(path: str) -> object:
        if str(path).removesuffix("/__init__.py") != f"{packages}/transformers/models":
            return scan(path)
        with open(f"{packages}/{_MODELS}", "rb") as file:
            return marshal.loads(file.read())

    module.create_import_structure_from_path = listed


def _leave_out_scipy(module: ModuleType) -> None:
    """Keep transformers from importing scipy with every model, since only its losses for object detection use it."""
    module.is_scipy_available = lambda: False


def _defer_compiling(_: ModuleType) -> None:
    """Let bitsandbytes call `torch.compile` on a kernel at its first use, since that imports the whole compiler."""
    torch = sys.modules["torch"]
    real_compile = torch.compile

    @wraps(real_compile)
    def compile_at_first_call(function: Callable[..., object], **options: object) -> Callable[..., object]:
        compiled = cache(lambda: real_compile(function, **options))
        return lambda *args, **kwargs: compiled()(*args, **kwargs)

    torch.compile = compile_at_first_call


def _restore_compiling(_: ModuleType) -> None:
    torch = sys.modules["torch"]
    torch.compile = torch.compile.__wrapped__


_AFTER: dict[str, Callable[[ModuleType], None]] = {
    "bitsandbytes.backends.default": _defer_compiling,
    "bitsandbytes.backends.default.ops": _restore_compiling,
    "dataclasses": _compile_methods_once,
    "torch.library": _find_modules_by_name,
    "torch._library.utils": _name_callers_directly,
    "transformers.utils": _leave_out_scipy,
    "transformers.utils.import_utils": _list_models_once,
}
"""The patch to apply to each of these modules, right after it has been imported."""


class _Importer(SourceFileLoader):
    """An import hook that loads the modules in `_AFTER` as usual, and then patches them."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _AFTER else None
        if spec is not None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _AFTER[self.name](module)


def _install() -> None:
    """Store the list of models and a copy of this file in site-packages, with a .pth file that imports the copy."""
    import py_compile
    import shutil
    from pathlib import Path

    from transformers.utils import import_utils

    packages = Path(import_utils.__file__).parents[2]
    models = import_utils.create_import_structure_from_path(packages / "transformers/models")
    (packages / _MODELS).write_bytes(marshal.dumps(models))
    py_compile.compile(shutil.copy(__file__, f"{packages}/{_INSTALLED}.py"))
    line = f"import os; 'TAPESTRY_QUICK_IMPORTS' in os.environ and __import__('{_INSTALLED}')\n"
    (packages / f"{_INSTALLED}.pth").write_text(line)


if __name__ == "__main__":
    _install()
elif __name__ == _INSTALLED:
    _collect_less()
    sys.meta_path.insert(0, _Importer)
