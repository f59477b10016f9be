"""Measures the memory that training a LoRA adapter takes, and compares it with Tapestry's prediction.

An 8 B llama is counted on fake tensors with torch's memory tracker, and two smaller models really run on the CPU.
Exits with 1 if the 8 B llama in NF4 needs more memory than the targets allow, or if a prediction is too far off.

Run it with `make lab NAME=frozen`.
"""

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch

from benchmarks.harness import fingerprint
from peers.machine.accelerator import cpu
from peers.machine.trainer_memory import DRIVER_BYTES
from tests.lab.adapter_memory import real, tracker
from tests.lab.adapter_memory.cases import GPU_BAR_BYTES, MEASURED, MEMORY_BAR_BYTES, RANK, TRACKED, Case
from tests.lab.sizes.rows import LENGTH, TOLERANCE
from tests.summary import write_summary

MAX_PREDICTION_ERROR = 0.15
"""The largest allowed error of a memory prediction, as a share of the measured peak."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.adapter_memory", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    out = parser.parse_args().out
    machine = fingerprint()
    precision = "bf16" if "bf16" in cpu().precisions else "fp32"
    figures: dict[str, list[dict[str, Any]]] = {"tracked": [], "founder": [], "trainer": []}
    is_right = True

    def add_row(kind: str, like: str, **values: object) -> None:
        print(kind, like, values, flush=True)
        figures[kind].append({"like": like, **values})

    for case in TRACKED:
        peak = tracker.peak_bytes(case)
        add_row("tracked", case.row.like, form=case.form, precision=case.precision, tracked_bytes=peak)
        is_right &= abs(case.tensor_bytes / peak - 1) <= TOLERANCE
        if case.form == "nf4":
            is_right &= peak + DRIVER_BYTES <= GPU_BAR_BYTES and case.needs().memory_bytes <= MEMORY_BAR_BYTES
    for row in MEASURED:
        with tempfile.TemporaryDirectory() as folder:
            # Float32 files are the hardest to load. They also make the 16-bit weights the process's own memory.
            checkpoint = Path(folder, "model")
            real.write_checkpoint(row, checkpoint, torch.float32)
            add_row("founder", row.like, peak=real.measure_founder(checkpoint))
            for case in (Case(row, "nf4", precision), Case(row, "bf16", precision)):
                loading, step = real.measure_trainer(checkpoint, case)
                add_row("trainer", row.like, form=case.form, precision=precision, loading=loading, step=step)
                is_right &= (
                    abs(case.needs(on_accelerator=False).trainer_bytes / step.own_bytes - 1) <= MAX_PREDICTION_ERROR
                )
    write_summary(out, machine, "make lab NAME=frozen", {"rank": RANK, "sequence_length": LENGTH, **figures})
    return int(not is_right)


if __name__ == "__main__":
    sys.exit(main())
