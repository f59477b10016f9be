"""Starts a sandboxed process."""

import json
import os
import subprocess
import sys
from pathlib import Path

from swarm.sandbox import levels

HERE = Path(__file__).parent
LIMIT_S = 400


def start_one(
    folder: Path,
    name: str,
    words: list[str],
    absent: dict[str, int] | None = None,
    required: str = levels.NONE,
    within: tuple[str, ...] = (),
    **more: object,
) -> list:
    """Starts a command below a launcher; `within` is a command line that starts the launcher's own parent."""
    asked = {
        "command": words,
        "data": [str(folder / "data")],
        "scratch": str(folder / name),
        "programs": [str(HERE)],
        "required": required,
        "absent": absent or {},
        "more": more,
    }
    with open(os.devnull, "rb") as extra:
        os.set_inheritable(extra.fileno(), True)
        done = subprocess.run(
            [*within, sys.executable, str(HERE / "start_one.py"), json.dumps(asked)],
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            close_fds=False,
        )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[1])
