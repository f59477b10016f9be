"""Checks that each memory mode reaches 95 % of float32's fall in held-out loss: `make lab NAME=rungs`.

It also checks that rounding never looks like an update. The result file and `--rungs` call a memory mode a "rung".

All modes get the same batches, and their passes run in bf16 as on a GPU. The compute device is the CPU, also for the
streamed mode. The float32 Shared Base is scored. Plain bf16 weights are the control, which must miss the bar at 3e-5.
"""

import argparse
import dataclasses
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace

from benchmarks.harness import fingerprint
from benchmarks.scaling.continued_task import fetch_fortunes
from tests.lab.rungs.cases import OPEN_MODEL, Case, cases
from tests.lab.rungs.products import quick_bfloat16
from tests.lab.rungs.trainers import CONTROL, RESIDUAL, Variant, held_out_loss, idle_updates, train_bases
from tests.summary import write_summary

BAR = 0.95
NAMES = ("scratch", "open", "micro", "muon")
_MEMORY_MODES: tuple[Variant, ...] = ("lean", "streamed")


def _measure(case: Case, memory_modes: tuple[Variant, ...]) -> dict[str, Any]:
    """Train one case in float32 and in each memory mode, and return how much of float32's fall each reaches."""
    training = case.training
    is_open = case.model == OPEN_MODEL
    idle = dataclasses.replace(case, training=replace(training, inner_lr=0.0, inner_steps=2))
    before = held_out_loss(case, case.start.base_N)
    rows = list[dict[str, Any]]()
    variants: tuple[Variant, ...] = ("float32", *memory_modes, CONTROL) if is_open else ("float32", *memory_modes)
    trained_N = case.start.base_N
    first = before
    for variant in variants:
        began_s = time.process_time()
        bases = train_bases(case, variant)
        loss = held_out_loss(case, bases[-1])
        if variant == "float32":
            trained_N = bases[-1]
            first = held_out_loss(case, bases[0])
        reached = rows[0]["loss"] if rows else loss
        row = {"rung": variant, "loss": loss, "share": (before - loss) / (before - reached)}
        row["share_after_first_round"] = (first - loss) / (first - reached)
        if is_open:  # open weights have 16 bits, which every memory mode holds exactly. Trained ones have 32
            row["largest_update"] = idle_updates(idle, variant, trained_N)
        rows.append(row | {"cpu_s": round(time.process_time() - began_s, 1)})
        print(f"{case.name}: {before:.4f} before, {rows[-1]}", flush=True)
    return {
        "name": case.name,
        "model": case.model,
        "parameters": case.start.base_N.size,
        "inner_lr": training.inner_lr,
        "rounds": case.rounds,
        "steps": case.rounds * training.inner_steps,
        "step_tokens": training.batch_size * training.sequence_length,
        "micro_batches": training.batch_size // case.micro_batch,
        "held_out_tokens": case.held_out_tokens,
        "before": before,
        "float32_after_first_round": first,
        "rows": rows,
    }


def _faults(result: dict[str, Any]) -> list[str]:
    """Return a message for each memory mode that misses the bar, and for a control that meets it."""
    faults: list[str] = []
    for row in result["rows"]:
        if (row["share"] >= BAR) == (row["rung"] == CONTROL):
            faults.append(f"{result['name']}: {row['rung']} reaches {row['share']:.1%} of float32's fall")
        if row["rung"] != CONTROL and any(row.get("largest_update", {}).values()):
            faults.append(f"{result['name']}: {row['rung']} makes an update without training")
    return faults


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--cases", nargs="+", choices=(*NAMES, "deep", "deep-open"), default=NAMES)
    parser.add_argument("--rungs", nargs="*", choices=(*_MEMORY_MODES, RESIDUAL), default=_MEMORY_MODES)
    options = parser.parse_args()
    machine = fingerprint()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch:
        case_makers = cases(fetch_fortunes(Path(scratch), print))
    with quick_bfloat16():
        results = [_measure(case_makers[name](), tuple(options.rungs)) for name in options.cases]
    if options.out is not None:
        options.out.parent.mkdir(parents=True, exist_ok=True)
    write_summary(options.out, machine, "make lab NAME=rungs", {"bar": BAR, "cases": results})
    faults = [fault for result in results for fault in _faults(result)]
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
