"""Runs examples/try_your_gpu.ipynb in a real Jupyter kernel on the CPU. It installs this clone's last commit.

The notebook must train with two peers, show its table, leave one file, and change nothing in the kernel's environment.
"""

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path

from tests.paths import ROOT

NOTEBOOK = ROOT / "examples/try_your_gpu.ipynb"
JUPYTER = ROOT / ".cache/jupyter"
REPORT = "tapestry-gpu.json"
_HOSTED_SETTINGS = {"UV_SYSTEM_PYTHON": "true", "MPLBACKEND": "module://matplotlib_inline.backend_inline"}
"""Variables of hosted notebooks, which must not reach Tapestry's own environment."""


def main() -> None:
    options = _arguments()
    settings = {"SOURCE": str(ROOT), "DEVICE": "cpu", "MINUTES": options.minutes, "TORCH_BACKEND": "cpu"}
    environment = os.environ | _HOSTED_SETTINGS
    if options.torch_wheels:
        settings["TORCH_BACKEND"] = ""
        environment["UV_FIND_LINKS"] = str(options.torch_wheels.absolute())

    files_before = _installed_files()
    with tempfile.TemporaryDirectory() as temporary, tempfile.TemporaryDirectory() as working:
        notebook = Path(working, NOTEBOOK.name)
        _copy_with_settings(notebook, settings)
        environment |= dict.fromkeys(("TMPDIR", "IPYTHONDIR", "JUPYTER_RUNTIME_DIR"), temporary)
        command = [JUPYTER / "bin/jupyter-execute", "--inplace", notebook]
        subprocess.run(command, cwd=working, env=environment, check=True)

        output = _printed_text(notebook)
        print(output)
        assert {path.name for path in Path(working).iterdir()} == {NOTEBOOK.name, REPORT}
        report = json.loads(Path(working, REPORT).read_bytes())

    assert report["passed"], "a check has failed"
    assert report["checks"]["rounds"]["passed"], "two peers have not trained"
    assert "tokens/s: " in output
    assert "device MB: " in output
    assert _installed_files() == files_before, "the notebook has changed its own environment"
    print("The notebook works.")


def _copy_with_settings(copy: Path, settings: dict[str, object]) -> None:
    """Copy the notebook, and override the settings in its first cell of code."""
    notebook = json.loads(NOTEBOOK.read_bytes())
    cell = next(cell for cell in notebook["cells"] if cell["cell_type"] == "code")
    cell["source"] += [f"\n{name} = {value!r}" for name, value in settings.items()]
    copy.write_text(json.dumps(notebook), encoding="utf-8")


def _printed_text(notebook: Path) -> str:
    cells = json.loads(notebook.read_bytes())["cells"]
    outputs = [output for cell in cells for output in cell.get("outputs", ())]
    return "".join("".join(output.get("text", "")) for output in outputs)


def _installed_files() -> dict[Path, int]:
    """Return when each file of the kernel's environment was last changed."""
    files = (path for path in JUPYTER.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return {path: path.stat().st_mtime_ns for path in files}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.notebook", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20.0, help="the time for the checks")
    parser.add_argument("--torch-wheels", type=Path, help="a folder that replaces PyTorch's index")
    return parser.parse_args()


if __name__ == "__main__":
    main()
