"""Measures `tapestry corpus pack`: `make lab NAME=packing`.

Speed: the whole command, from its start to synced shards, takes turns with the library's bare batch calls. Memory: the
peak of all its processes. Exits with 1 if the command has less than 80 % of `encode_batch`'s speed, or takes 2 GB.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from benchmarks.harness import fingerprint
from peers.models.locate import resolve
from tests.lab.packing.texts import write_quick_tokenizer, write_text
from tests.summary import write_summary

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUICK = "a quick BPE"
NEW = "new"
MIN_SPEED = 0.8
MAX_BYTES = 2 * 10**9
_METHODS = ("encode_batch", "encode_batch_fast")
_TAPESTRY = (sys.executable, "-m", "peers", "corpus", "pack")
# The kernel's peak of a child begins at the size of its parent, so a small process starts the command.
_SMALL_PARENT = """
import os, subprocess, sys
_, status, used = os.wait4(subprocess.Popen(sys.argv[1:]).pid, 0)
print(used.ru_maxrss * 1024, used.ru_utime + used.ru_stime)
sys.exit(os.waitstatus_to_exitcode(status))
"""


@dataclass(frozen=True)
class Case:
    mb: int
    has_spaces: bool
    tokenizer: str
    """MODEL or QUICK is given to the command. It trains a NEW one."""
    is_one_row: bool = False
    turns: int = 0
    """Runs beside the library. On a shared host, a single pair can be off by a fifth."""


CASES = (
    Case(100, True, MODEL, turns=3),
    Case(100, False, MODEL, turns=3),
    Case(100, True, NEW),  # the sample has its full size, so more text needs no more memory for training
    Case(100, False, NEW),
    Case(60, True, MODEL, is_one_row=True),  # a row has at most 67 million characters
    Case(100, False, MODEL, is_one_row=True),
    Case(1000, True, QUICK),
    Case(1000, False, QUICK),
)


def _packed(text: Path, tokenizer: Path | None) -> dict[str, Any]:
    """Run `tapestry corpus pack` on a folder, and return its time, peak memory and tokens."""
    out = text.with_name("packed")
    tokenizer_option = ("--tokenizer", tokenizer) if tokenizer else ()
    argv = [*_TAPESTRY, text, "--out", out, "--licence", "CC0-1.0", "--json", *tokenizer_option]
    began_s = time.perf_counter()
    sum_bytes = 0
    with psutil.Popen([sys.executable, "-c", _SMALL_PARENT, *argv], stdout=subprocess.PIPE, text=True) as parent:
        while parent.poll() is None:
            with suppress(psutil.Error):
                sum_bytes = max(sum_bytes, sum(child.memory_info().rss for child in parent.children(recursive=True)))
            with suppress(psutil.TimeoutExpired):
                parent.wait(0.5)
        wall_s = time.perf_counter() - began_s
        document, used = parent.stdout.read().splitlines()
    shutil.rmtree(out)
    peak_bytes, cpu_s = used.split()
    tokens = json.loads(document)["tokens"]
    return {"wall_s": wall_s, "cpu_s": float(cpu_s), "peak_bytes": max(sum_bytes, int(peak_bytes)), "tokens": tokens}


def _time_library(text: Path, tokenizer: Path, method: str) -> dict[str, float]:
    """Return the time that a method of the `tokenizers` library takes for the same text."""
    argv = ["-m", "tests.lab.packing.baseline", tokenizer / "tokenizer.json", text / "text.jsonl", method]
    return json.loads(subprocess.run([sys.executable, *argv], stdout=subprocess.PIPE, check=True).stdout)


def _measure_case(case: Case, scale: float) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as scratch:
        text = Path(scratch, "text")
        tokenizer = Path(scratch)
        if case.tokenizer == QUICK:
            write_quick_tokenizer(tokenizer, has_spaces=case.has_spaces)
        elif case.tokenizer == MODEL:
            tokenizer = resolve(MODEL, weights=False).folder
        size = write_text(text, round(case.mb * scale * 10**6), has_spaces=case.has_spaces, is_one_row=case.is_one_row)
        runs: dict[str, list[dict[str, Any]]] = {"pack": []}
        for _ in range(max(1, case.turns)):
            runs["pack"].append(_packed(text, None if case.tokenizer == NEW else tokenizer))
            for method in _METHODS if case.turns else ():
                runs.setdefault(method, []).append(_time_library(text, tokenizer, method))

    def speed(method: str, clock: str) -> float:
        return median(theirs[clock] / ours[clock] for theirs, ours in zip(runs[method], runs["pack"], strict=True))

    return {
        "text_bytes": size,
        "has_spaces": case.has_spaces,
        "is_one_row": case.is_one_row,
        "tokenizer": case.tokenizer,
        "peak_bytes": max(run["peak_bytes"] for run in runs["pack"]),
        "speed": {
            method_name: {clock: speed(method_name, clock) for clock in ("wall_s", "cpu_s")}
            for method_name in runs
            if method_name != "pack"
        },
        "runs": runs,
        "load_1m": os.getloadavg()[0],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.packing", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies all sizes")
    options = parser.parse_args()
    machine = fingerprint()
    rows: list[dict[str, Any]] = []
    for case in CASES:
        rows.append(_measure_case(case, options.scale))
        print(json.dumps(rows[-1]), flush=True)
    command = "make lab NAME=packing" if options.scale == 1 else f"{parser.prog} --scale {options.scale}"
    write_summary(options.out, machine, command, {"tokenizers": metadata.version("tokenizers"), "rows": rows})
    is_slow = any(row["speed"]["encode_batch"]["wall_s"] < MIN_SPEED for row in rows if row["speed"])
    return int(is_slow or any(row["peak_bytes"] >= MAX_BYTES for row in rows))


if __name__ == "__main__":
    sys.exit(main())
