"""Imitates what Windows and its other programs do to a peer. It runs under Wine.

python -m tests.lab.windows.surroundings scan|close|sign-out STATE
"""

import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import psutil

from tests.lab.windows.session_events import close_console, sign_out

_HOLD_S = 0.5
_BETWEEN_SCANS_S = 0.5
_NEWEST_FILES = 16
_CLOSING_LIMIT_S = 5.0
"""The time that Windows leaves a process whose console is closed or whose user signs out."""


def scan(state: Path) -> None:
    """Hold a folder's files open for half a second at a time, as a virus scanner does. Print their number each time.

    A file that Python has opened can be neither renamed, replaced nor deleted.
    """
    while True:
        # The files of rounds are numbered, so the newest come last.
        paths = [Path(folder, name) for folder, _, names in os.walk(state) for name in sorted(names)[-_NEWEST_FILES:]]
        random.shuffle(paths)
        held = 0
        # Opening counts towards the time, because on a busy machine it alone can outlast a peer's `HELD_LIMIT_S`.
        release_s = time.monotonic() + _HOLD_S
        with ExitStack() as stack:
            while paths and time.monotonic() < release_s:
                with suppress(OSError):
                    stack.enter_context(paths.pop().open("rb"))
                    held += 1
            time.sleep(max(0, release_s - time.monotonic()))
        print(held, flush=True)
        time.sleep(_BETWEEN_SCANS_S)


def end_session(state: Path, notify: Callable[[int], None]) -> None:
    """Close a peer's console or sign out. Wine can do neither, so this calls the peer's handlers as Windows would."""
    commands = [
        process
        for process in psutil.process_iter(["cmdline"])
        if {"join", str(state)} <= set(process.info["cmdline"] or ())
    ]
    launchers = {process.ppid() for process in commands}
    (supervisor,) = (process for process in commands if process.pid not in launchers)

    # A sign-out waits for the peer's answer, which must not extend the limit.
    threading.Thread(target=notify, args=(supervisor.pid,), daemon=True).start()
    psutil.wait_procs([supervisor], _CLOSING_LIMIT_S)
    with suppress(psutil.Error):
        supervisor.kill()


if __name__ == "__main__":
    actions = {
        "scan": scan,
        "close": partial(end_session, notify=close_console),
        "sign-out": partial(end_session, notify=sign_out),
    }
    actions[sys.argv[1]](Path(sys.argv[2]))
