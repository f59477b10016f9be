"""Measures the CPU time of the Shakespeare lab's four built-in trainers, beside bare loops and release 0.11.

    make lab NAME=trainer_time TEXT=FILE

Both releases get that lab's commands. A trainer's *start-up* lasts until its first step begins. The bare loops have the
trainers' model, optimizer and batch, and together train on as many tokens as the run has on record. Four of them run
at once, so that they share the cores and their caches as the trainers do. A missed bar is only reported.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness import fingerprint, to_json
from peers.training.onednn import is_onednn_faster
from tests.lab.shakespeare.arms import recipe_of
from tests.lab.shakespeare.bare_loops import BareLoops
from tests.lab.shakespeare.isolation import run_isolated
from tests.lab.shakespeare.measuring import Outcome
from tests.lab.shakespeare.task import Task
from tests.lab.shakespeare.with_tapestry import BuiltIn
from tests.processes.old_release import RELEASE_0_11, install_release
from tests.summary import write_summary

_TOKENS = 1_536_000


def _describe_trainers(run: Outcome) -> dict[str, Any]:
    details = run.details
    start_up_cpu_s = details["first_trainers_start_up_cpu_s"]
    return {
        "loss": round(run.loss, 4),
        "tokens": run.tokens,
        "batch_size": recipe_of(run).batch_size,
        "steps_by_peer": details["steps_by_peer"],
        "rounds": details["rounds"],
        "spot_checks": details["spot_checks"],
        "start_up_cpu_s": start_up_cpu_s,
        "training_cpu_s": round(details["surviving_trainers_cpu_s"] - start_up_cpu_s, 1),
        "all_processes": run.usage,
    }


def _describe_loops(run: Outcome) -> dict[str, Any]:
    return run.details | {"training_cpu_s": run.usage.cpu_s}


def _judge(rows: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return each bar's figure, which is that of the trainers divided by another row's, with its limit."""
    bars = {
        "CPU time, of the bare loops'": ("training_cpu_s", "bare_loops", 1.15),
        "CPU time, of the bare loops' with the same products": ("training_cpu_s", "bare_loops_same_products", 1.15),
        "CPU time, of release 0.11's": ("training_cpu_s", "release", 0.5),
        "loss, of release 0.11's": ("loss", "release", 1.01),
    }
    judged: dict[str, dict[str, Any]] = {}
    for name, (figure, other, limit) in bars.items():
        ratio = rows["trainers"][figure] / rows[other][figure]
        judged[name] = {"ratio": round(ratio, 3), "limit": limit, "is_met": ratio <= limit}
    return judged


def _measure(task: Task, folder: Path) -> dict[str, dict[str, Any]]:
    trainers = run_isolated(BuiltIn(task, "volunteers"), "trainers", folder)
    rows = {"trainers": _describe_trainers(trainers)}

    recorded_task = msgspec.structs.replace(task, tokens=trainers.tokens)
    for name, has_same_products in (("bare_loops_same_products", True), ("bare_loops", False)):
        loops = BareLoops(recorded_task, recipe_of(trainers), has_trainers_products=has_same_products)
        rows[name] = _describe_loops(run_isolated(loops, name, folder))

    # The sandbox lets a trainer read a folder of this name.
    command = tuple(install_release(RELEASE_0_11, folder / "site-packages"))
    rows["release"] = _describe_trainers(run_isolated(BuiltIn(task, "volunteers", command=command), "release", folder))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, metavar="FILE", help="the text of the lab shakespeare")
    parser.add_argument("--tokens", type=int, default=_TOKENS, help="of all peers")
    parser.add_argument("--out", type=Path, metavar="FILE")
    options = parser.parse_args()
    if not options.text.is_file():
        parser.error(f"there is no file {options.text}")

    machine = fingerprint()
    with tempfile.TemporaryDirectory() as folder:
        rows = _measure(Task(text=str(options.text.absolute()), tokens=options.tokens), Path(folder))
    figures = {"is_onednn_faster": is_onednn_faster(), "rows": rows, "bars": _judge(rows)}
    print(to_json(figures))
    write_summary(options.out, machine, "make lab NAME=trainer_time TEXT=FILE", figures)


if __name__ == "__main__":
    main()
