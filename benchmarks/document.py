"""Prints a measurement for people, or as JSON with the commit of the code that was measured."""

import subprocess
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import msgspec
import rich

UNKNOWN = "unknown"
_NOT_CODE = (":!benchmarks/results", ":!docs", ":!*.md")


def commit_of(root: Path) -> str:
    """The commit checked out in `root`, with `-dirty` if code has changed since; `UNKNOWN` outside a checkout."""

    def git(*words: str) -> str:
        # With --git-dir, a package that is installed inside another project does not report that project's commit.
        command = ["git", "--no-optional-locks", "--git-dir=.git", *words]
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changed = git("status", "--porcelain", "--untracked-files=no", "--", *_NOT_CODE)
        return git("rev-parse", "--short=7", "HEAD") + ("-dirty" if changed else "")
    except (OSError, subprocess.CalledProcessError):
        return UNKNOWN


@cache
def commit() -> str:
    """The commit of the running code, as of the first call."""
    return commit_of(Path(__file__).parents[1])


def to_json(document: msgspec.Struct | Mapping[str, object]) -> str:
    """The document, with `commit` as its first field. A document that names its own commit keeps it."""
    return msgspec.json.format(msgspec.json.encode({"commit": commit(), **msgspec.to_builtins(document)})).decode()


def show(document: msgspec.Struct | Mapping[str, object], *for_people: object, as_json: bool) -> None:
    """Prints either the document, or its lines and tables."""
    for one in [to_json(document)] if as_json else for_people:
        (print if isinstance(one, str) else rich.print)(one)


def say(line: str) -> None:
    """Prints progress on stderr, so that stdout holds only the result."""
    print(line, file=sys.stderr)
