"""Tapestry's packages have common names, which a user's own modules or other installed packages may also have.

Another `benchmarks` must break no command. Another `bootstrap` or `swarm` is named in an error where it is in the way.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from peers.cli.name_clashes import describe_name_clash
from tests.long import LONG
from tests.paths import ROOT

MUST_NOT_RUN = "raise SystemExit('this file belongs to the user')\n"
BENCH_WITH_WORKERS_SCRIPT = """
import multiprocessing, subprocess, sys
from peers.cli.app import app

try:
    app(["bench", "wan", "--list"])
except SystemExit as end:
    assert end.code == 0

from benchmarks.harness import print_progress

worker = multiprocessing.get_context("spawn").Process(target=print_progress, args=["from a worker"])
worker.start()
worker.join()
subprocess.run([sys.executable, "-P", "-m", "benchmarks.harness"], check=True)
"""
"""Runs a command of `tapestry bench`, and then starts children in both of the ways that benchmarks use."""


def run_python(*argv: str, folder: Path, python_path: Path | str = ROOT) -> subprocess.CompletedProcess[str]:
    """Run Python in `folder`. With `-m` and `-c`, it searches that folder before PYTHONPATH."""
    environment = os.environ | {"PYTHONPATH": str(python_path)}
    return subprocess.run(
        [sys.executable, *argv], cwd=folder, env=environment, capture_output=True, text=True, timeout=60
    )


def write_users_package(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "__init__.py").write_text(MUST_NOT_RUN)


def test_other_commands_never_import_the_users_packages(tmp_path: Path) -> None:
    write_users_package(tmp_path / "benchmarks")
    (tmp_path / "bootstrap.py").write_text(MUST_NOT_RUN)

    process = run_python("-m", "peers", "--version", folder=tmp_path)

    assert process.returncode == 0, process.stderr
    assert process.stdout.startswith("tapestry 0."), process.stderr


@LONG
def test_bench_and_its_workers_run_with_another_benchmarks_on_pythonpath(tmp_path: Path) -> None:
    project = tmp_path / "project"
    write_users_package(project / "benchmarks")

    process = run_python("-c", BENCH_WITH_WORKERS_SCRIPT, folder=tmp_path, python_path=f"{project}{os.pathsep}{ROOT}")

    assert process.stderr == "from a worker\n"
    assert process.returncode == 0
    assert "even-100" in process.stdout  # one of the listed scenarios


@pytest.mark.parametrize(("package", "command"), [("bootstrap", "bootstrap"), ("swarm", "status")])
def test_a_module_in_the_working_directory_is_named(package: str, command: str, tmp_path: Path) -> None:
    users_module = tmp_path / f"{package}.py"
    users_module.touch()

    process = run_python("-m", "peers", command, folder=tmp_path)

    assert process.returncode == 1
    assert process.stderr.startswith(
        f"tapestry: {users_module} hides Tapestry's package `{package}`: run this command in"
    )


def test_a_folder_is_a_clash_only_if_it_has_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [str(tmp_path)])  # an editable installation is not on the search path

    (tmp_path / "bootstrap").mkdir()
    assert describe_name_clash("bootstrap") is None

    (tmp_path / "bootstrap/node.py").touch()
    assert "hides Tapestry's package `bootstrap`" in str(describe_name_clash("bootstrap"))


def test_a_package_installed_over_ours_stops_bench_only_if_it_replaces_our_code(tmp_path: Path) -> None:
    site = tmp_path / "site"
    shutil.copytree(ROOT / "benchmarks", site / "benchmarks", ignore=shutil.ignore_patterns("results", "__pycache__"))
    for package in ("swarm", "peers"):
        (site / package).symlink_to(ROOT / package)

    def run_tapestry(*argv: str) -> subprocess.CompletedProcess[str]:
        return run_python("-m", "peers", *argv, folder=tmp_path, python_path=site)

    # The other package has overwritten only `__init__.py`.
    write_users_package(site / "benchmarks")
    bench_help = run_tapestry("bench", "--help")
    assert bench_help.returncode == 0
    assert "allreduce" in bench_help.stdout

    # Now it has also overwritten a module that `tapestry bench` needs.
    (site / "benchmarks/cli.py").write_text("")
    assert run_tapestry("--version").returncode == 0
    bench = run_tapestry("bench", "device", "--memory-mode", "lean")
    assert bench.returncode == 1
    assert "`benchmarks` is damaged" in bench.stderr
    assert "of its own" in bench.stderr


def test_our_processes_do_not_search_the_working_directory() -> None:
    """Wherever the source starts Python, it must pass -P or -I, which keep that folder off the search path."""
    options_after_executable = re.compile(r'sys\.executable,((?:\s*"-\w",?)+)')
    start_count = 0

    for package in ("swarm", "peers", "bootstrap", "benchmarks"):
        for path in (ROOT / package).rglob("*.py"):
            for options in options_after_executable.findall(path.read_text()):
                start_count += 1
                assert re.search('"-[PI]"', options), f"{path}: {options}"

    assert start_count > 10, "the pattern no longer finds the places that start Python"
