"""Tells whether a lab's sources have changed since the commits that its result files name."""

import json
import subprocess
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from scripts.labs.table import RESULTS, Lab


class State(IntEnum):
    """The state of a result, from best to worst."""

    CURRENT = 0
    UNKNOWN = 1
    STALE = 2
    MISSING = 3


@dataclass(frozen=True)
class Verdict:
    """The state of one result file, with the reason if it is not current."""

    result: str
    state: State
    reason: str = ""


class _NoComparisonError(Exception):
    """A result cannot be compared with the sources. The message says why."""


class Checkout:
    """A working tree with its history. Git is asked once about each commit, because many results share one."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._ancestors: list[str] = []
        self._changes_by_commit: dict[str, list[str]] = {}

    def judge(self, lab: Lab) -> list[Verdict]:
        """Judge a lab's result files. Plots name no commit, so they get a verdict only if they are missing."""
        verdicts: list[Verdict] = []
        for result in lab.results:
            if not (self._root / RESULTS / result).exists():
                verdicts.append(Verdict(result, State.MISSING, "the file does not exist"))
            elif result.endswith(".json"):
                verdicts.append(self._compare(lab, result))
        return verdicts

    def is_shallow(self) -> bool:
        """Return whether this clone has only the last part of its history."""
        return self._git("rev-parse", "--is-shallow-repository").strip() == "true"

    def _compare(self, lab: Lab, result: str) -> Verdict:
        try:
            commit = _read_commit(self._root / RESULTS / result)
            # A file that merges several measurements names all their commits.
            changes = {path for part in commit.split(", ") for path in self._changes_since(part)}
        except _NoComparisonError as error:
            return Verdict(result, State.UNKNOWN, str(error))

        # The slashes keep the source `swarm/net` from matching the file `swarm/network.py`.
        prefixes = tuple(f"{source}/" for source in lab.sources)
        changed = [path for path in changes if f"{path}/".startswith(prefixes)]
        if not changed:
            return Verdict(result, State.CURRENT)
        subject = changed[0] if len(changed) == 1 else f"{len(changed)} source files"
        return Verdict(result, State.STALE, f"{subject} changed since {commit}")

    def _changes_since(self, commit: str) -> list[str]:
        """Return the tracked files that differ from a commit, also by uncommitted edits. Prose changes no figure."""
        if commit not in self._changes_by_commit:
            names = self._git("diff", "--name-only", "--no-renames", "-z", self._find_ancestor(commit), "--", ":!*.md")
            self._changes_by_commit[commit] = names.split("\0")
        return self._changes_by_commit[commit]

    def _find_ancestor(self, commit: str) -> str:
        """Return a commit's full hash. Only ancestors count, because other clones may lack any other commit."""
        if not self._ancestors:
            self._ancestors = self._git("rev-list", "HEAD").split()
        for ancestor in self._ancestors:
            if ancestor.startswith(commit):
                return ancestor
        if self.is_shallow():
            raise _NoComparisonError(f"this shallow clone lacks {commit}; run `git fetch --unshallow`")
        raise _NoComparisonError(f"{commit} is not a commit of this history")

    def _git(self, *arguments: str) -> str:
        # With --git-dir, a copy that lies inside another repository is not compared with that one's history.
        command = ["git", "--no-optional-locks", "--git-dir=.git", *arguments]
        try:
            return subprocess.run(command, cwd=self._root, capture_output=True, encoding="utf-8", check=True).stdout
        except FileNotFoundError:
            raise _NoComparisonError("git is not installed") from None
        except subprocess.CalledProcessError:
            raise _NoComparisonError("git cannot read a history in this folder") from None


def _read_commit(path: Path) -> str:
    """Return the commit at which a result was measured, as `benchmarks.harness.to_json` records it."""
    try:
        document = json.loads(path.read_bytes())
    except ValueError:
        raise _NoComparisonError("the file is not valid JSON") from None

    match document:
        case {"commit": str(commit)} if commit.endswith("-dirty"):
            raise _NoComparisonError("it was measured with uncommitted changes")
        case {"commit": str(commit)} if commit not in ("", "unknown"):
            return commit
        case _:
            raise _NoComparisonError("the file names no commit")
