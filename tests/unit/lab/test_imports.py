"""Every lab still imports, although CI runs few of them."""

import subprocess
from pathlib import Path

import pytest

from tests.long import LONG
from tests.paths import ROOT
from tests.unit.lab import import_labs


@LONG
def test_every_lab_module_imports(forked_python: list[str]) -> None:
    paths = sorted(path.relative_to(ROOT) for path in ROOT.glob("tests/lab/**/*.py") if path.stem != "__init__")
    modules = [".".join(path.with_suffix("").parts) for path in paths]

    # Some labs patch libraries when they are imported, which must not affect other tests.
    command = [*forked_python, import_labs.__name__, *modules]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert modules
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize(
    "source",
    ["import gone", "import winreg\nfrom swarm import gone", "def main():\n    from swarm import gone"],
    ids=["at the top", "after an import for Windows", "in a function"],
)
def test_broken_import_is_found(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = tmp_path.name
    (tmp_path / f"{module}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    with pytest.raises(ImportError, match="gone"):
        import_labs.check_module(module)
