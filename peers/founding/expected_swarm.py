"""Asks a founder how many machines will train, and how fast they are.

`throughput.py` and `hyperparameters.py` turn the answers into tokens and steps.
"""

import dataclasses
import math
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Annotated

import typer

from peers.founding.options import RunOptions, option
from peers.founding.throughput import CLUSTER_TFLOPS, USUAL_SWARM
from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS
from swarm.errors import UsageError

MAX_PEERS = 10_000
MIN_TFLOPS = 0.001
MAX_TFLOPS = 100_000_000
_MAX_ADAPTER_TFLOPS = 2000
"""With an adapter's small batches, a faster peer would train on more tokens than a commit record counts for it."""
_TFLOPS_BY_NAME = {"cpu": CPU_TFLOPS, "gpu": GPU_TFLOPS}
_TYPICAL_SPEEDS = f"a gaming GPU has {GPU_TFLOPS:g}, a CPU {CPU_TFLOPS:g}, a cluster {CLUSTER_TFLOPS:g} or more"
_PANEL = "The expected swarm (asked for in a terminal, if left out)"

PeersOption = Annotated[
    int | None, option(_PANEL, "N", "Machines that train at once, on average over a day.", ge=1, le=MAX_PEERS)
]
TflopsOption = Annotated[
    float | None,
    option(_PANEL, "X", f"Their mean TFLOP/s in training: {_TYPICAL_SPEEDS}.", ge=MIN_TFLOPS, le=MAX_TFLOPS),
]


def ask_for_expected_swarm(options: RunOptions) -> RunOptions:
    """Return the options with the founder's answers for `--peers` and `--tflops`, if there is a terminal to ask in.

    A founder who has set all sizes is not asked.

    Raises:
        UsageError: `--tflops` is not a number, or is too high for an adapter.
    """
    peers = options.peers
    tflops = options.tflops
    if tflops is not None and math.isnan(tflops):
        raise UsageError(f"--tflops takes a number: {_TYPICAL_SPEEDS}")
    max_tflops = _MAX_ADAPTER_TFLOPS if options.lora else MAX_TFLOPS
    if tflops is not None and tflops > max_tflops:
        raise UsageError(
            f"an adapter is not planned for clusters: give --tflops {max_tflops} or less, or leave --lora out"
        )
    if options.sets_sizes or not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return options

    with redirect_stdout(sys.stderr):  # `input` writes to standard output, which is for the result alone
        if peers is None:
            question = f"How many machines will train at once, on average over a day? [{USUAL_SWARM}]"
            peers = _ask_for_number(question, int, 1, MAX_PEERS)
        if tflops is None:
            # A CPU is not the default, because most runs are founded on a server that does not train.
            if not has_gpu():
                print("This machine has no GPU. If the peers have none either, answer cpu for steps that suit them.")
            question = f"How many TFLOP/s does one reach in training ({_TYPICAL_SPEEDS})? [{GPU_TFLOPS:g}]"
            tflops = _ask_for_number(question, _parse_tflops, MIN_TFLOPS, max_tflops)
    return dataclasses.replace(options, peers=peers, tflops=tflops)


def has_gpu() -> bool:
    """Return whether this machine has a discrete GPU."""
    from peers.machine.drivers import builds, detect_accelerator

    gpu = detect_accelerator(Path("/"), builds())
    return gpu is not None and not gpu.is_integrated


def _parse_tflops(text: str) -> float:
    if text.lower() in _TFLOPS_BY_NAME:
        return _TFLOPS_BY_NAME[text.lower()]
    return float(text)


def _ask_for_number[Number: (int, float)](
    question: str, parse: Callable[[str], Number], minimum: float, maximum: float
) -> Number | None:
    """Ask until the answer is a number within the limits. Return None if the user only presses Enter."""
    while True:
        answer = str(typer.prompt(question, default="", show_default=False)).strip()
        if not answer:
            return None

        with suppress(ValueError):
            number = parse(answer)
            if minimum <= number <= maximum:
                return number
        kind = "whole number" if parse is int else "number"
        print(f"Type a {kind} from {minimum} to {maximum}, or only Enter.")
