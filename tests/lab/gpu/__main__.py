"""Runs the checks that need an accelerator, in ten minutes at most, and writes one JSON file: `make gpu`.

Each check is a process of its own with a time limit, so that one that hangs or is killed leaves the others whole. The
file is written again after each, and checks for which no time is left are skipped. Exits with 1 without an
accelerator, and if a check fails. `--device cpu` runs the same list on the CPU with tiny sizes. scripts/gpu.cmd starts
it on Windows, and examples/try_your_gpu.ipynb in a notebook.
"""

import argparse
import json
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from swarm.clock import process_s
from tests.lab.gpu.checks import CHECKS, Check
from tests.lab.gpu.summary import comparison_lines

TOTAL_MINUTES = 10.0
_MAX_TEXT = 2000
_MAX_ERRORS_TEXT = 8000


def main() -> None:
    options = _arguments()
    document: dict[str, Any] = {
        "machine": fingerprint(),
        "tapestry": metadata.version("tapestry-swarm"),
        "checks": {},
    }
    began_s = process_s()
    for check in CHECKS:
        if sys.platform == "win32" and not check.runs_on_windows:
            continue
        left_s = options.patience * 60 * options.minutes - (process_s() - began_s)
        figures = _run(check, options.device, options.patience * check.limit_s, left_s)
        document["checks"][check.name] = figures
        document["passed"] = all(_verdict(outcome) != "failed" for outcome in document["checks"].values())
        document["seconds"] = round(process_s() - began_s, 1)
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(to_json(document) + "\n", encoding="utf-8")
        print(f"{_verdict(figures):<7} {check.name}: {_line(figures)}", flush=True)
        if check.is_needed and not figures["passed"]:
            break  # without a device there is nothing to look at
    print("", *comparison_lines(document["checks"]), sep="\n")
    print(f"{options.out} has all of it", flush=True)
    sys.exit(0 if document["passed"] else 1)


def _run(check: Check, device: str, limit_s: float, left_s: float) -> dict[str, Any]:
    """The figures of a check, or the reason why it has none. It gets `limit_s`, unless less is left of the total."""
    began_s = process_s()
    if check.is_needed:
        left_s = limit_s  # Nothing has passed without it.
    skipped = {"passed": False, "skipped": True, "cause": "no time was left for it"}
    if left_s <= 0:
        return skipped | {"seconds": 0.0}

    command = [sys.executable, "-m", "tests.lab.gpu.checks", check.name, device]
    timeout_s = min(limit_s, left_s)
    try:
        done = subprocess.run(command, capture_output=True, errors="replace", timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        too_slow = {"passed": False, "cause": f"it took longer than {limit_s:.0f} s"}
        return (skipped if left_s < limit_s else too_slow) | {"seconds": round(timeout_s, 1)}
    seconds = round(process_s() - began_s, 1)
    if done.returncode != 0:
        error_lines = done.stderr.strip().splitlines() or [f"ended with {done.returncode}"]
        # The traceback goes into the file, because whoever reads that cannot repeat the check.
        errors = done.stderr[-_MAX_ERRORS_TEXT:]
        return {"passed": False, "cause": error_lines[-1][:_MAX_TEXT], "seconds": seconds, "errors": errors}
    return {"passed": True, "seconds": seconds, **json.loads(done.stdout.splitlines()[-1])}


def _verdict(figures: dict[str, Any]) -> str:
    if figures["passed"]:
        return "ok"
    return "skipped" if figures.get("skipped") else "failed"


def _line(figures: dict[str, Any]) -> str:
    hidden = ("passed", "skipped", "errors", "rungs", "steps")
    return ", ".join(f"{key} {value}" for key, value in figures.items() if key not in hidden)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.gpu", description=__doc__)
    parser.add_argument("--device", default="auto", help="auto: the accelerator; cpu: tiny sizes on the CPU")
    parser.add_argument("--minutes", type=float, default=TOTAL_MINUTES, help="the time for all checks together")
    parser.add_argument("--patience", type=float, default=1.0, help="a factor for all time limits, on a slow machine")
    parser.add_argument("--out", type=Path, default=Path("out/gpu.json"))
    return parser.parse_args()


if __name__ == "__main__":
    main()
