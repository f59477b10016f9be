"""The table of labs agrees with the code, the result files and the manual."""

import fnmatch
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from benchmarks.cli import app
from scripts.labs.staleness import Checkout, State
from scripts.labs.table import read_labs
from tests.needs import needs_program
from tests.paths import RESULTS, ROOT

LABS = read_labs(ROOT)
COMMANDS = [command for lab in LABS.values() for command in lab.commands]


def programs_of(command: str) -> list[Path]:
    """Return the files in `tests` that a command runs."""
    programs = [ROOT / name for name in re.findall(r"tests/\S+", command)]
    for module in re.findall(r"python -m (\S+)", command):
        path = ROOT / module.replace(".", "/")
        programs.append(path / "__main__.py" if path.is_dir() else path.with_suffix(".py"))
    return programs


def test_programs_exist_and_are_among_their_labs_sources() -> None:
    for lab in LABS.values():
        for program in programs_of(" ".join(lab.commands)):
            assert program.exists(), lab.name
            assert any(program.is_relative_to(ROOT / source) for source in lab.sources), lab.name


def test_every_lab_in_the_folder_is_in_the_table() -> None:
    folder = ROOT / "tests/lab"
    present = {*folder.glob("[a-z]*.py"), *folder.glob("*/__main__.py")}

    assert present - set(programs_of(" ".join(COMMANDS))) == set()


def test_benchmarks_accept_their_options() -> None:
    benchmarks = typer.main.get_group(app).commands
    calls = re.findall(r"tapestry bench (\w+)([^>\n]*)", "\n".join(COMMANDS))

    assert calls
    for name, options in calls:
        context = benchmarks[name].make_context(name, shlex.split(options))  # raises for a wrong option or value
        assert context.args == []


def test_sources_exist() -> None:
    sources = {source for lab in LABS.values() for source in lab.sources}

    assert [source for source in sources if not (ROOT / source).exists()] == []
    assert [source for source in sources if source != Path(source).as_posix()] == [], "write paths as git prints them"


def test_environments_are_targets_of_the_makefile() -> None:
    targets = re.findall(r"(?m)^(\S+):", (ROOT / "Makefile").read_text())

    assert {environment for lab in LABS.values() for environment in lab.environments} <= set(targets)


def test_results_exist_and_each_has_one_lab() -> None:
    declared = [result for lab in LABS.values() for result in lab.results]
    stored = [path.relative_to(RESULTS).as_posix() for path in RESULTS.rglob("*") if path.is_file()]

    assert set(declared) == set(stored)
    assert len(declared) == len(stored)


@needs_program("git", package="git")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this copy has no git history")
def test_every_result_names_a_commit_of_this_history() -> None:
    checkout = Checkout(ROOT)
    if checkout.is_shallow():
        pytest.skip("a shallow clone lacks the commits")

    verdicts = [verdict for lab in LABS.values() for verdict in checkout.judge(lab)]

    assert verdicts
    assert [verdict for verdict in verdicts if verdict.state == State.UNKNOWN] == [], "run their labs again"


def test_commands_write_where_their_labs_results_are_expected() -> None:
    for lab in LABS.values():
        if not lab.results:
            continue  # a check's figures stay in its own folder
        outputs = re.findall(r"\$OUT/?(\S*)", " ".join(lab.commands))
        for result in fnmatch.filter(lab.results, "*.json"):  # plots go beside them
            assert any(Path(result).is_relative_to(output) for output in outputs), result
        for output in outputs:
            assert any(Path(result).is_relative_to(output) for result in lab.results), output


def test_every_lab_that_a_page_or_a_module_names_exists() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("spec/*.md"), *ROOT.glob("docs/**/*.md")]
    modules = [path for name in ("swarm", "peers", "benchmarks", "tests") for path in (ROOT / name).rglob("*.py")]
    unknown: list[str] = []
    for path in pages + modules:
        names = re.findall(r"make lab NAME=(\w{2,})", path.read_text(encoding="utf-8"))  # `x` is a placeholder
        unknown += [f"{name} in {path.relative_to(ROOT)}" for name in names if name not in LABS]

    assert unknown == []


def test_list_needs_neither_installed_packages_nor_git() -> None:
    command = [sys.executable, "-S", "-m", "scripts.labs"]

    listing = subprocess.run(command, cwd=ROOT, env={"PATH": ""}, capture_output=True, text=True, check=True).stdout

    assert set(LABS) <= set(re.findall(r"(?m)^\w+", listing))
    assert "git is not installed" in listing
