"""Every result names the commit of its code."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.harness import UNKNOWN, commit_of, current_commit, fingerprint
from tests.paths import RESULTS
from tests.summary import write_summary


def _git(folder: Path, *words: str) -> str:
    settings = "-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false"
    return subprocess.check_output(["git", *settings, *words], cwd=folder, text=True)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "benchmarks/results").mkdir(parents=True)
    for name in ("code.py", "README.md", "benchmarks/results/one.json"):
        (tmp_path / name).write_text("1")
    for argv in (["init", "-q"], ["add", "."], ["commit", "-qm", "Begin"]):
        _git(tmp_path, *argv)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "mark"), [("code.py", "-dirty"), ("README.md", ""), ("benchmarks/results/one.json", "")]
)
def test_only_changed_code_marks_the_commit(checkout: Path, changed: str, mark: str) -> None:
    (checkout / changed).write_text("22")
    assert commit_of(checkout) == _git(checkout, "rev-parse", "HEAD")[:7] + mark


def test_a_package_inside_another_checkout_has_no_commit(checkout: Path) -> None:
    assert commit_of(checkout / "benchmarks") == UNKNOWN


def test_a_machine_without_git_has_no_commit(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(checkout))
    assert commit_of(checkout) == UNKNOWN


def test_a_summary_names_the_commit(tmp_path: Path) -> None:
    write_summary(tmp_path / "found.json", fingerprint(), "a command", {"rounds": 3})
    found = json.loads((tmp_path / "found.json").read_bytes())
    assert (found["commit"], found["rounds"]) == (current_commit(), 3)


def test_committed_results_name_commits_of_unchanged_code() -> None:
    named = {path.name: json.loads(path.read_bytes()).get("commit", "") for path in RESULTS.rglob("*.json")}
    assert named
    assert {name: text for name, text in named.items() if not re.fullmatch(r"([0-9a-f]{7,}(, |$))+", text)} == {}
