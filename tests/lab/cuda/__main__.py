"""Runs every memory mode and adapters on fake CUDA tensors, builds their kernels, and predicts speeds from the counts.

It needs torch's CUDA build and no GPU: `make lab NAME=cuda`. A step that fails ends it; a missed bar is only recorded.

Most steps run as on an RTX 3060. Some run again as on a T4, in a process of their own, since torch remembers its card.

No kernel runs, so it cannot find wrong values. It uses one card, and misses one wait in each micro-batch, which
`transformers` skips on fake tensors.
"""

import argparse
import gc
import json
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator
from dataclasses import asdict
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from peers.machine.memory_plan import choose_memory_mode
from tests.lab.cuda import cards, driverless
from tests.lab.cuda.speeds import find_fitting_case, predict_speed, trainer_setup_for
from tests.lab.cuda.steps import Case, compile_step, count, step_of

ROOT = Path(__file__).resolve().parents[3]
OF_PEAK_BARS = {"default": 0.68, "SmolLM2-135M": 0.50}
SLOWER_BAR = 0.05


def cases() -> Iterator[Case]:
    """Yield the combinations of memory mode, optimizer, precision and adapter whose steps are run."""
    yield Case(is_compiled=True, memory_mode="lean")
    for form in ("bf16", "nf4"):
        yield Case(layers=1, frozen=form, optimizer="adamw")
    yield Case(is_compiled=True, frozen="nf4", optimizer="adamw", setting=(1, True))
    yield Case(is_compiled=True, setting=(2, False))
    for memory_mode, optimizer, precision in product(
        ("streamed", "lean", "float32"), ("muon", "adamw"), ("bf16", "fp16")
    ):
        yield Case(
            layers=2 if memory_mode == "streamed" else 1,
            memory_mode=memory_mode,
            optimizer=optimizer,
            precision=precision,
        )


def t4_cases() -> Iterator[Case]:
    """Yield the steps of a card without bf16: in fp16, and in the float32 that it falls back to."""
    yield Case(is_compiled=True, precision="fp16", layers=2)
    yield Case(is_compiled=True, precision="fp32", layers=2)
    for memory_mode, precision in product(("streamed", "lean", "float32"), ("fp16", "fp32")):
        yield Case(precision=precision, layers=2, memory_mode=memory_mode)
    yield Case(precision="fp32", layers=1, frozen="nf4", optimizer="adamw")


def count_case(case: Case) -> dict[str, Any]:
    """Run one case's step, and return its row of the result."""
    print(case, file=sys.stderr)
    counts = count(case)
    kernels = counts.first + counts.later + counts.optimizer
    fields = {"rung" if name == "memory_mode" else name: value for name, value in asdict(case).items()}
    return fields | {
        "kernels": len(kernels),
        "operations": sum(kernel.operations for kernel in kernels),
        "bytes": sum(kernel.moved_bytes for kernel in kernels),
        "waits": counts.waits,
    }


def speeds(run: str, card: cards.Card) -> Iterator[dict[str, Any]]:
    """Yield the predicted speeds. Streamed mode is left out: it works like uncompiled lean mode, and copies besides."""
    for memory_mode in ("float32", "lean"):
        case = find_fitting_case(run, card, memory_mode)
        if case:
            row = predict_speed(case, card) | {
                "is_chosen": memory_mode == choose_memory_mode(cards.RUNS[run], trainer_setup_for(card))
            }
            print(row, file=sys.stderr)
            yield row


def measure_t4(folder: Path) -> dict[str, Any]:
    """Run a T4's steps. Inductor refuses a lean model's bf16 weights there, which must not end the trainer."""
    steps = [count_case(case) for case in t4_cases()]
    with step_of(Case(precision="fp16", layers=2, memory_mode="lean")) as step:
        step.make_states()
        lean_outcome = compile_step(step)
    return {"steps": steps, "compiling_lean": lean_outcome, "kernels_built": driverless.build(folder, ["sm_75"])}


def measure(folder: Path) -> dict[str, Any]:
    result: dict[str, Any] = {"command": "make lab NAME=cuda", "machine": fingerprint(), "basis": "predicted"}
    result["steps"] = [count_case(case) for case in cases()]
    result["kernels_built"] = driverless.build(folder, ["sm_86", "sm_120", "gfx1100"])
    result["t4"] = json.loads(subprocess.check_output([sys.executable, "-m", "tests.lab.cuda", "--t4"]))
    result["cards"] = [card._asdict() for card in cards.CARDS]
    result["speeds"] = [row for run, card in product(cards.RUNS, cards.CARDS) for row in speeds(run, card)]
    result["micro_batches"] = [
        predict_speed(Case(setting=(rows, False), is_compiled=True), cards.RTX_4090) for rows in (1, 2, 4)
    ]
    return result | {"bars": {"of_peak": OF_PEAK_BARS, "slower": SLOWER_BAR}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    parser.add_argument("--quick", action="store_true", help="only predicts the float32 mode on an RTX 4090")
    parser.add_argument("--t4", action="store_true", help="only runs the steps of a T4, and builds their kernels")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.environ["TRITON_CACHE_DIR"] = f"{scratch}/cache"
        driverless.install(driverless.T4 if options.t4 else driverless.RTX_3060)
        gc.freeze()  # every case begins with a collection
        gc.set_threshold(100_000)
        if options.t4:
            text = json.dumps(measure_t4(Path(scratch)), indent=2)
        elif options.quick:
            text = json.dumps([next(speeds(run, cards.RTX_4090)) for run in cards.RUNS], indent=2)
        else:
            text = to_json(measure(Path(scratch)))
    print(text, flush=True)
    if options.out:
        options.out.write_text(text + "\n")


if __name__ == "__main__":
    try:
        main()
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
