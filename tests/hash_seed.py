"""Fixes Python's hash seed: virtual time repeats itself only if sets of names keep their order."""

import os
import subprocess
import sys
from collections.abc import Callable


def hold_hash_seed(before: Callable[[], None] = lambda: None) -> None:
    """Starts this process again under hash seed 0, after `before`, if Python drew a seed, which cannot be read."""
    if not os.environ.get("PYTHONHASHSEED", "").isdecimal():
        before()
        command = [sys.executable, *sys.orig_argv[1:]]
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        if sys.platform == "win32":  # Its `execve` would report success at once, and leave the command running.
            os._exit(subprocess.call(command, env=environment))
        os.execve(sys.executable, command, environment)


def replay(command: str) -> str:
    """The command under the hash seed in force."""
    return f"PYTHONHASHSEED={os.environ['PYTHONHASHSEED']} {command}"
