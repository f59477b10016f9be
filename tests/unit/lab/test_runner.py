"""Tests `make lab` in a toy repository that has one lab."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.labs.__main__ import main
from scripts.labs.staleness import Checkout, State, Verdict
from scripts.labs.table import RESULTS, TABLE, read_labs
from tests.needs import needs_program
from tests.paths import ROOT

pytestmark = [needs_program("git", package="git"), needs_program("make", package="make")]

RESULT = "toys/speed.json"
WRITE_RESULT = f"echo new > $OUT/{RESULT}"
Capture = pytest.CaptureFixture[str]


def git(root: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_GLOBAL": os.devnull}
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=True).stdout.strip()


def commit_all(root: Path) -> str:
    git(root, "add", ".")
    git(root, "commit", "-m", "change")
    return git(root, "rev-parse", "--short=7", "HEAD")


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def define_lab(root: Path, *commands: str) -> None:
    table = f"""
        groups.code = ["swarm/net"]
        [labs.speed]
        purpose = "Times a toy"
        environments = ["rival"]
        commands = {json.dumps(commands)}
        results = ["{RESULT}"]
        sources = ["lab.py", "@code"]
    """
    write(root / TABLE, table)


def judge(root: Path) -> Verdict:
    (verdict,) = Checkout(root).judge(read_labs(root)["speed"])
    return verdict


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A repository whose last commit stores the result of the one before."""
    root = tmp_path / "repository"
    define_lab(root, WRITE_RESULT)
    write(root / "Makefile", "setup rival:\n\ttouch $@\n")
    for name in ("lab.py", "swarm/net/wire.py", "swarm/net/README.md", "swarm/network.py"):
        write(root / name, name)
    git(root, "init")
    write(root / RESULTS / RESULT, json.dumps({"commit": commit_all(root)}))
    commit_all(root)
    return root


@pytest.mark.parametrize(
    ("changed_file", "state"),
    [
        ("lab.py", State.STALE),
        ("swarm/net/wire.py", State.STALE),
        ("swarm/net/README.md", State.CURRENT),
        ("swarm/network.py", State.CURRENT),
    ],
)
def test_only_a_change_of_its_sources_makes_a_result_stale(root: Path, changed_file: str, state: State) -> None:
    write(root / changed_file, "changed")
    assert judge(root).state == state

    commit_all(root)
    assert judge(root).state == state


def test_list_names_a_stale_result_and_the_source_that_moved_away(root: Path, capsys: Capture) -> None:
    git(root, "mv", "swarm/net/wire.py", "swarm/wire.py")

    assert main(root, []) == 0

    listing = " ".join(capsys.readouterr().out.split())
    assert f"speed stale not timed Times a toy {RESULT}: swarm/net/wire.py changed since" in listing
    assert "0 current, 0 unknown, 1 stale, 0 missing" in listing


def test_merged_result_is_as_stale_as_its_oldest_part(root: Path) -> None:
    older = git(root, "rev-parse", "HEAD")
    write(root / "lab.py", "changed")
    write(root / RESULTS / RESULT, json.dumps({"commit": f"{commit_all(root)}, {older}"}))

    assert judge(root).state == State.STALE


def test_deleted_result_is_missing(root: Path) -> None:
    (root / RESULTS / RESULT).unlink()

    assert judge(root).state == State.MISSING


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ('{"commit": "0123abc"}', "0123abc is not a commit of this history"),
        ('{"commit": "0123abc-dirty"}', "it was measured with uncommitted changes"),
        ('{"commit": "unknown"}', "the file names no commit"),
        ("[]", "the file names no commit"),
        ('{"comm', "the file is not valid JSON"),
    ],
)
def test_result_without_a_usable_commit_is_unknown(root: Path, content: str, reason: str) -> None:
    write(root / RESULTS / RESULT, content)

    assert judge(root) == Verdict(RESULT, State.UNKNOWN, reason)


def test_shallow_clone_is_told_how_to_get_the_history(root: Path, tmp_path: Path) -> None:
    git(tmp_path, "clone", "--depth=1", root.as_uri(), "shallow")

    assert "git fetch --unshallow" in judge(tmp_path / "shallow").reason


def test_copy_without_a_history_ignores_the_repository_around_it(root: Path, tmp_path: Path) -> None:
    (root / ".git").rename(tmp_path / ".git")

    assert judge(root) == Verdict(RESULT, State.UNKNOWN, "git cannot read a history in this folder")


def test_wrong_name_gets_a_suggestion(root: Path, capsys: Capture) -> None:
    assert main(root, ["sped"]) == 1
    assert "There is no lab 'sped'. Did you mean speed?" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [("results", "result", "speed has wrong fields"), ("@code", "@cod", "no group @cod"), ("speed]", "speed", "line")],
)
def test_mistake_in_the_table_is_named(root: Path, capsys: Capture, right: str, wrong: str, message: str) -> None:
    write(root / TABLE, (root / TABLE).read_text().replace(right, wrong))

    assert main(root, []) == 1
    assert message in capsys.readouterr().err


def test_make_sets_a_lab_up_passes_it_a_variable_and_stores_its_result(root: Path) -> None:
    shutil.copytree(ROOT / "scripts/labs", root / "scripts/labs")
    define_lab(root, "test -e setup", "test -e rival", f'echo "$TEXT" > $OUT/{RESULT}')

    # Only the target `lab` comes from the real Makefile. The runner then finds the toy's `setup`.
    command = ["make", "-f", ROOT / "Makefile", f"PYTHON={sys.executable} -S", "lab", "NAME=speed", "TEXT=a play.txt"]
    subprocess.run(command, cwd=root, check=True)

    assert (root / RESULTS / RESULT).read_text() == "a play.txt\n"


@pytest.mark.parametrize(
    ("commands", "message"),
    [
        ((WRITE_RESULT, "exit 3", "true"), "failed with exit code 3"),
        ((WRITE_RESULT, "echo $FORGOTTEN_VARIABLE"), "failed with exit code"),
        ((WRITE_RESULT, "kill -INT $PPID"), "was interrupted"),
        ((f"touch $OUT/{RESULT}",), f"did not write {RESULT}"),
        (("true",), f"did not write {RESULT}"),
    ],
)
def test_failed_lab_keeps_its_old_result(root: Path, capsys: Capture, commands: tuple[str, ...], message: str) -> None:
    old_result = (root / RESULTS / RESULT).read_text()
    write(root / "out/lab/speed" / RESULT, "from an earlier run")
    define_lab(root, *commands)

    assert main(root, ["speed"]) == 1

    assert message in capsys.readouterr().err
    assert (root / RESULTS / RESULT).read_text() == old_result
