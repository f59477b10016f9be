"""Runs a lab, and stores its results if it succeeds."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from scripts.labs.table import RESULTS, Lab, LabError

STAGING = Path("out/lab")
"""Labs write below this folder, so that one that fails or is killed leaves its stored results as they were."""


def run_lab(root: Path, lab: Lab) -> None:
    """Set up what a lab needs, run its commands, and copy its results to benchmarks/results.

    Raises:
        LabError: A command failed or was interrupted, or a result was not written.
    """
    print(f"{lab.name}: {lab.purpose} ({lab.duration})")
    if lab.needs:
        print(f"It needs {lab.needs}.")

    out = STAGING / lab.name
    if (root / out).exists():
        shutil.rmtree(root / out)  # an earlier run's files must not pass for this one's
    (root / out).mkdir(parents=True)
    for result in lab.results:
        (root / out / result).parent.mkdir(parents=True, exist_ok=True)

    hint = f" Its stored results are unchanged, and what it wrote is in {out}." if lab.results else ""
    set_up = " ".join(["make --no-print-directory setup", *lab.environments])
    for command in (set_up, *lab.commands):
        failure = _run_command(root, command, out)
        if failure is not None:
            raise LabError(f"The lab {lab.name} {failure}.{hint}")

    unwritten = [result for result in lab.results if not _has_content(root / out / result)]
    if unwritten:
        raise LabError(f"The lab {lab.name} did not write {', '.join(unwritten)}.{hint}")

    for result in lab.results:
        _replace_file(root / RESULTS / result, root / out / result)
        print(f"wrote {RESULTS / result}")
    if lab.results:
        print("To update the manual's tables, run: make reference")


def _run_command(root: Path, command: str, out: Path) -> str | None:
    """Run a shell command to its end. Return how it failed, or None if it succeeded."""
    print(command.replace("$BIN", ".venv/bin").replace("$OUT", str(out)), flush=True)
    environment = {**os.environ, "BIN": ".venv/bin", "OUT": str(out)}

    # Ctrl+C reaches the command too. It must get the time to stop its peers, and may then exit with 0.
    interrupts: list[int] = []
    previous_handler = signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    try:
        process = subprocess.run(["sh", "-euc", command], cwd=root, env=environment, check=False)
    finally:
        signal.signal(signal.SIGINT, previous_handler)

    if interrupts:
        return "was interrupted"
    if process.returncode != 0:
        return f"failed with exit code {process.returncode}"
    return None


def _has_content(path: Path) -> bool:
    return path.is_file() and path.stat().st_size > 0


def _replace_file(target: Path, source: Path) -> None:
    """Replace a file in one step, so that a full disk cannot leave half of it."""
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = target.with_suffix(".partial")
    shutil.copyfile(source, partial)
    partial.replace(target)
