"""Another `benchmarks` breaks no command. Another `bootstrap` or `swarm` is named where it is in the way."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from peers.cli.name_clashes import describe_name_clash
from tests.long import LONG

ROOT = Path(__file__).parents[4]
PACKAGES = ("swarm", "peers", "bootstrap", "benchmarks")
MUST_NOT_RUN = "raise SystemExit('this file belongs to the user')\n"


def tapestry(*words: str, folder: Path, python_path: str = str(ROOT)) -> subprocess.CompletedProcess[str]:
    """Run `python -m peers`, which searches the working directory before PYTHONPATH."""
    environment = os.environ | {"PYTHONPATH": python_path}
    command = [sys.executable, "-m", "peers", *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60)


def test_other_commands_never_import_the_users_packages(tmp_path: Path) -> None:
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks/__init__.py").write_text(MUST_NOT_RUN)
    (tmp_path / "bootstrap.py").write_text(MUST_NOT_RUN)
    done = tapestry("--version", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("tapestry 0."), done.stderr


@LONG
def test_bench_and_its_workers_run_with_another_benchmarks_on_pythonpath(tmp_path: Path) -> None:
    theirs = tmp_path / "project/benchmarks"
    theirs.mkdir(parents=True)
    (theirs / "__init__.py").write_text(MUST_NOT_RUN)
    script = (
        "import multiprocessing, subprocess, sys\n"
        "from peers.cli.app import app\n"
        "try:\n"
        "    app(['bench', 'wan', '--list'])\n"
        "except SystemExit as end:\n"
        "    assert end.code == 0\n"
        "from benchmarks.harness import print_progress\n"
        "worker = multiprocessing.get_context('spawn').Process(target=print_progress, args=['from a worker'])\n"
        "worker.start()\n"
        "worker.join()\n"
        "subprocess.run([sys.executable, '-P', '-m', 'benchmarks.harness'], check=True)\n"
    )
    environment = os.environ | {"PYTHONPATH": f"{theirs.parent}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "from a worker\n")
    assert "even-100" in done.stdout


@pytest.mark.parametrize(("package", "command"), [("bootstrap", "bootstrap"), ("swarm", "status")])
def test_a_module_in_the_working_directory_is_named(package: str, command: str, tmp_path: Path) -> None:
    theirs = tmp_path / f"{package}.py"
    theirs.touch()
    done = tapestry(command, folder=tmp_path)
    assert done.returncode == 1
    assert done.stderr.startswith(f"tapestry: {theirs} hides Tapestry's package `{package}`: run this command in")


def test_a_folder_without_code_is_no_clash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bootstrap").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])  # an editable installation is not on the search path
    assert describe_name_clash("bootstrap") is None
    (tmp_path / "bootstrap/node.py").touch()
    assert "hides Tapestry's package `bootstrap`" in describe_name_clash("bootstrap")


def test_a_package_installed_over_ours_stops_bench_only_if_it_replaces_our_code(tmp_path: Path) -> None:
    site = tmp_path / "site"
    shutil.copytree(ROOT / "benchmarks", site / "benchmarks", ignore=shutil.ignore_patterns("results", "__pycache__"))
    for package in ("swarm", "peers"):
        (site / package).symlink_to(ROOT / package)

    (site / "benchmarks/__init__.py").write_text(MUST_NOT_RUN)
    done = tapestry("bench", "--help", folder=tmp_path, python_path=str(site))
    assert done.returncode == 0
    assert "allreduce" in done.stdout

    (site / "benchmarks/cli.py").write_text("")
    assert tapestry("--version", folder=tmp_path, python_path=str(site)).returncode == 0
    done = tapestry("bench", "device", "--memory-mode", "lean", folder=tmp_path, python_path=str(site))
    assert done.returncode == 1
    assert "`benchmarks` is damaged" in done.stderr
    assert "of its own" in done.stderr


def test_our_processes_do_not_search_the_working_directory() -> None:
    commands = [
        (path.name, options)
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for options in re.findall(r'sys\.executable,((?:\s*"-\w",?)+)', path.read_text())
    ]
    assert len(commands) > 10
    assert [(name, options) for name, options in commands if not re.search('"-[PI]"', options)] == []
