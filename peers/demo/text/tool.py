"""Runs the external tools that download and unpack text. No other module of `peers.demo.text` starts a process."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from swarm.errors import DataError


def run_tool(command: Sequence[str], *, folder: Path, timeout_s: float) -> str:
    """Run a command in `folder`, in English and without prompts, and return its standard output.

    Raises:
        DataError: The tool is missing, fails, or takes longer than `timeout_s`.
    """
    environment = os.environ | {"LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive"}
    try:
        process = subprocess.run(
            command,
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except FileNotFoundError as error:
        raise DataError(f"{command[0]} is not installed") from error
    except subprocess.TimeoutExpired as error:
        raise DataError(f"{command[0]} did not finish within {timeout_s:.0f} s") from error

    if process.returncode != 0:
        output_lines = (process.stderr or process.stdout).strip().splitlines()
        cause = output_lines[-1] if output_lines else f"exit {process.returncode}"
        raise DataError(f"{command[0]} failed: {cause}")
    return process.stdout
