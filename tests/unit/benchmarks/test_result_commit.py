"""Every benchmark result names the git commit of the code that was measured."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.harness import UNKNOWN, commit_of, current_commit, fingerprint
from tests.paths import RESULTS
from tests.summary import write_summary


def git(folder: Path, *arguments: str) -> str:
    settings = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", *settings, *arguments], cwd=folder, text=True)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "benchmarks/results").mkdir(parents=True)
    for name in ("code.py", "README.md", "benchmarks/results/one.json"):
        (tmp_path / name).write_text("1")
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-qm", "Begin")
    return tmp_path


@pytest.mark.parametrize(
    ("changed_file", "suffix"), [("code.py", "-dirty"), ("README.md", ""), ("benchmarks/results/one.json", "")]
)
def test_only_changed_code_marks_the_commit(checkout: Path, changed_file: str, suffix: str) -> None:
    (checkout / changed_file).write_text("22")

    assert commit_of(checkout) == git(checkout, "rev-parse", "HEAD")[:7] + suffix


def test_a_package_inside_another_checkout_has_no_commit(checkout: Path) -> None:
    assert commit_of(checkout / "benchmarks") == UNKNOWN


def test_a_machine_without_git_has_no_commit(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(checkout))
    assert commit_of(checkout) == UNKNOWN


def test_a_summary_names_the_commit(tmp_path: Path) -> None:
    write_summary(tmp_path / "summary.json", fingerprint(), "a command", {"rounds": 3})

    summary = json.loads((tmp_path / "summary.json").read_bytes())
    assert summary["commit"] == current_commit()
    assert summary["rounds"] == 3


def test_committed_results_name_commits_of_unchanged_code() -> None:
    list_of_clean_commits = re.compile(r"([0-9a-f]{7,}(, |$))+")
    paths = list(RESULTS.rglob("*.json"))

    assert paths
    for path in paths:
        assert list_of_clean_commits.fullmatch(json.loads(path.read_bytes()).get("commit", "")), path
