"""Makes plug-ins visible to this process, in the way that installing their package would."""

import importlib.util
import tomllib
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType

import pytest

from swarm.charter import plugins
from tests.paths import ROOT

EXAMPLES = ROOT / "examples"


def _import_example(name: str) -> ModuleType:
    """Import an example by its path, because an installed package may also be called `examples`."""
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


SignCodec = _import_example("sign_codec").SignCodec
OuterLion = _import_example("outer_lion").OuterLion


def install_plugins(
    monkeypatch: pytest.MonkeyPatch, folder: Path, replacements: Mapping[str, str] | None = None
) -> None:
    """Register the examples' entry points. `replacements` gives other targets for some of their names."""
    project = tomllib.loads((EXAMPLES / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines = []
    for group, targets in project["entry-points"].items():
        lines.append(f"[{group}]")
        lines += [f"{name} = {(replacements or {}).get(name, target)}" for name, target in targets.items()]

    # With the real package's name, this hides the copy that the researcher's tutorial may have installed.
    package = project["name"].replace("-", "_")
    metadata = folder / f"{package}-1.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "entry_points.txt").write_text("\n".join(lines), encoding="utf-8")
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.syspath_prepend(folder)
    forget_loaded_plugins()


def forget_loaded_plugins() -> None:
    plugins._load_codec.cache_clear()
    plugins._load_outer.cache_clear()
