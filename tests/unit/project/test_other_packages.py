"""Tapestry installs and runs beside what a machine already has, and without what it lacks."""

import os
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from swarm.runtime.install_commands import hub_login_command
from tests.long import LONG
from tests.needs import needs_program
from tests.paths import ROOT
from tests.source_files import SHIPPED, name_of

BROKEN = 'raise RuntimeError("operator torchvision::nms does not exist")'
"""What importing a torchvision for another torch does."""
STAND_IN_TRANSFORMERS = """
import importlib.util
for name in ("torchvision", "torchaudio"):
    if importlib.util.find_spec(name):
        print("imported", importlib.import_module(name).__name__)
"""


def write_package(folder: Path, name: str, source: str) -> None:
    (folder / name).mkdir(parents=True)
    (folder / name / "__init__.py").write_text(source)


def run_beside(packages: Path, code: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
    environment.pop("TAPESTRY_QUICK_IMPORTS", None)
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done


@LONG
def test_a_model_loads_beside_a_broken_torchvision(tmp_path: Path) -> None:
    write_package(tmp_path, "torchvision", BROKEN)

    done = run_beside(tmp_path, "import peers.models.model; from transformers import LlamaForCausalLM")

    assert "torchvision does not load (operator torchvision::nms does not exist)" in done.stderr
    assert "uninstall" in done.stderr


def test_only_a_broken_package_is_hidden_and_only_when_transformers_needs_it(tmp_path: Path) -> None:
    write_package(tmp_path, "torchvision", "")
    write_package(tmp_path, "torchaudio", 'raise OSError("undefined symbol")')
    write_package(tmp_path, "transformers", "from . import utils")
    write_package(tmp_path, "transformers/utils", STAND_IN_TRANSFORMERS)

    done = run_beside(tmp_path, "import swarm, sys; assert 'torchvision' not in sys.modules; import transformers")

    assert done.stdout == "imported torchvision\n"
    assert "torchaudio does not load (undefined symbol)" in done.stderr


def test_a_script_that_imports_transformers_first_is_told_of_a_broken_package(tmp_path: Path) -> None:
    write_package(tmp_path, "torchvision", BROKEN)
    write_package(tmp_path, "transformers", "from . import utils")
    write_package(tmp_path, "transformers/utils", "")

    assert "torchvision does not load" in run_beside(tmp_path, "import transformers, swarm").stderr


def test_the_command_for_logging_in_exists_without_hf_on_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    own_folder = Path(sys.executable).parent
    monkeypatch.setenv("PATH", "")
    assert shlex.split(hub_login_command()) == [str(own_folder / "hf"), "auth", "login"]

    monkeypatch.setenv("PATH", str(own_folder))
    assert hub_login_command() == "hf auth login"


def test_no_message_assumes_that_hf_is_on_the_path() -> None:
    mentions = [name_of(path) for path in SHIPPED if "hf auth" in path.read_text()]

    assert mentions == ["swarm/runtime/install_commands.py"]


@LONG
def test_the_sources_build_without_a_compiler(tmp_path: Path) -> None:
    """This is what `git+URL` does on a volunteer's Windows PC."""
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    shutil.copytree(ROOT / "swarm", tmp_path / "swarm", ignore=shutil.ignore_patterns("*.so", "__pycache__"))

    command = [sys.executable, "-c", "from setuptools import build_meta; build_meta.build_wheel('dist')"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"CC": "missing-cc"}, capture_output=True, check=True)

    (wheel,) = (tmp_path / "dist").iterdir()
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    assert "swarm/vector/codec.py" in names
    assert [name for name in names if name.endswith(".so")] == []


@needs_program("make", package="make")
def test_make_setup_finishes_an_environment_that_lacks_pip(tmp_path: Path) -> None:
    """Without python3-venv, `venv` fails after it has made bin/python."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    scripts = {
        ".venv/bin/python": "",
        "pip": "touch installed",
        "python": 'if [ "$2" = venv ]; then cp pip .venv/bin; fi',
    }
    (tmp_path / ".venv/bin").mkdir(parents=True)
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    command = ["make", ".venv/.ready", "PYTHON=./python"]
    subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True, check=True)

    assert (tmp_path / "installed").exists()
