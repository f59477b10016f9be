"""Runs the checks that need an accelerator, in ten minutes at most, and writes one JSON file: `make gpu`.

Each check is a process of its own with a time limit, so that one that hangs or is killed leaves the others whole. The
file is written again after each. Exits with 1 without an accelerator, and if a check fails. `--device cpu` runs the
same list on the CPU with tiny sizes. On Windows, scripts/gpu.cmd starts it.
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

TOTAL_S = 600.0
_MAX_TEXT = 2000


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
        left_s = options.patience * TOTAL_S - (process_s() - began_s)
        figures = _run(check, options.device, min(options.patience * check.limit_s, left_s))
        document["checks"][check.name] = figures
        document["passed"] = all(outcome["passed"] for outcome in document["checks"].values())
        document["seconds"] = round(process_s() - began_s, 1)
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(to_json(document) + "\n", encoding="utf-8")
        print(f"{'ok    ' if figures['passed'] else 'failed'} {check.name}: {_line(figures)}", flush=True)
        if check.is_needed and not figures["passed"]:
            break  # without a device there is nothing to look at
    print(f"{options.out} has all of it", flush=True)
    sys.exit(0 if document["passed"] else 1)


def _run(check: Check, device: str, limit_s: float) -> dict[str, Any]:
    """The figures of a check, or the reason why it has none."""
    began_s = process_s()
    if limit_s <= 0:
        return {"passed": False, "cause": "no time was left for it", "seconds": 0.0}
    command = [sys.executable, "-m", "tests.lab.gpu.checks", check.name, device]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, check=False)
    except subprocess.TimeoutExpired:
        return {"passed": False, "cause": f"it took longer than {limit_s:.0f} s", "seconds": round(limit_s, 1)}
    seconds = round(process_s() - began_s, 1)
    if done.returncode != 0:
        error_lines = done.stderr.strip().splitlines() or [f"ended with {done.returncode}"]
        return {"passed": False, "cause": error_lines[-1][:_MAX_TEXT], "seconds": seconds}
    return {"passed": True, "seconds": seconds, **json.loads(done.stdout.splitlines()[-1])}


def _line(figures: dict[str, Any]) -> str:
    return ", ".join(f"{key} {value}" for key, value in figures.items() if key not in ("passed", "rungs"))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.gpu", description=__doc__)
    parser.add_argument("--device", default="auto", help="auto: the accelerator; cpu: tiny sizes on the CPU")
    parser.add_argument("--patience", type=float, default=1.0, help="a factor for all time limits, on a slow machine")
    parser.add_argument("--out", type=Path, default=Path("out/gpu.json"))
    return parser.parse_args()


if __name__ == "__main__":
    main()
