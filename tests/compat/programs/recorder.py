"""Runs commands in this process, in a folder with a release's files, and captures what they print."""

import contextlib
import io
import json
import signal
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from peers.cli.app import app

_TAPESTRY = get_command(app)
"""Calling `app` would build this tree of commands anew each time, which takes longer than most commands."""


class JsonRecorder:
    """Runs commands with `--json` when it is called, and keeps their documents under a title."""

    def __init__(self) -> None:
        self.documents: defaultdict[str, list[Any]] = defaultdict(list)
        self.failed: dict[str, str] = {}
        """The error messages of commands that printed no document, by title."""

    def __call__(self, title: str, *arguments: object, serves: bool = False) -> None:
        """Run `tapestry ARGUMENTS --json`. A command that `serves` until it is stopped gets Ctrl+C once it prints."""
        out = _InterruptAfterLine() if serves else io.StringIO()
        _, errors = run(*arguments, "--json", out=out)
        try:
            self.documents[title].append(json.loads(out.getvalue()))
        except ValueError:
            self.failed[title] = errors.strip()


def run(*arguments: object, out: io.StringIO) -> tuple[int, str]:
    """Run `tapestry ARGUMENTS` with its output in `out`, and return its exit code and its stderr."""
    errors = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors), _own_signals():
        try:
            _TAPESTRY([str(argument) for argument in arguments])
        except SystemExit as end:
            return int(end.code or 0), errors.getvalue()
        except Exception as error:  # noqa: BLE001 - the command is broken, and the comparison says which one
            return 1, f"{type(error).__name__}: {error}"
    return 0, errors.getvalue()


class _InterruptAfterLine(io.StringIO):
    """An output that sends this process Ctrl+C as soon as a whole line has been flushed to it."""

    def flush(self) -> None:
        super().flush()
        if self.getvalue().endswith("\n"):
            signal.raise_signal(signal.SIGINT)


@contextlib.contextmanager
def _own_signals() -> Iterator[None]:
    """Restores the signal handlers afterwards, since commands that run until they are stopped set their own."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
