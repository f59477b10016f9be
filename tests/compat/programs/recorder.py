"""Runs commands in this process, in a folder with a release's files, and captures what they print."""

import contextlib
import io
import json
import signal
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from peers.cli.app import app


class JsonRecorder:
    """Documents that commands printed with `--json`, by a title for each."""

    def __init__(self) -> None:
        self.documents: defaultdict[str, list[Any]] = defaultdict(list)
        self.failed: dict[str, str] = {}
        """Commands that printed no document, with their messages."""

    def __call__(self, title: str, *words: object, serves: bool = False) -> None:
        """Run `tapestry WORDS --json` and keep its output. A command that `serves` gets Ctrl+C once it has printed."""
        out = _CtrlC() if serves else io.StringIO()
        _, errors = run(*words, "--json", out=out)
        try:
            self.documents[title].append(json.loads(out.getvalue()))
        except ValueError:
            self.failed[title] = errors.strip()


def run(*words: object, out: io.StringIO) -> tuple[int, str]:
    """Exit code and stderr of `tapestry WORDS`; its output goes to `out`."""
    errors = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors), _own_signals():
        try:
            app([str(word) for word in words])
        except SystemExit as end:
            return int(end.code or 0), errors.getvalue()
        except Exception as error:  # noqa: BLE001 - the command is broken, and the comparison says which one
            return 1, f"{type(error).__name__}: {error}"
    return 0, errors.getvalue()


class _CtrlC(io.StringIO):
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
