"""Asks a founder which swarm a run is planned for. `recipe.py` turns the answers into tokens and steps."""

import dataclasses
import math
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from peers.founding.hyperparameters import CLUSTER_TFLOPS, CPU_TFLOPS, GPU_TFLOPS, USUAL_SWARM
from peers.founding.options import RunOptions, option
from swarm.errors import UsageError

_Number = TypeVar("_Number", int, float)
_PEERS = 1, 10_000
_TFLOPS = 0.001, 100_000_000
_ADAPTER_TFLOPS = 2000
"""With the small batches of an adapter, commit records count no more tokens of one peer than this makes."""
_NAMED = {"cpu": CPU_TFLOPS, "gpu": GPU_TFLOPS}
_SPEEDS = f"a gaming GPU has {GPU_TFLOPS:g}, a CPU {CPU_TFLOPS:g}, a cluster {CLUSTER_TFLOPS:g} or more"
_PANEL = "The expected swarm (asked for in a terminal, if left out)"
PeersOption = Annotated[
    int | None, option(_PANEL, "N", "Machines that train at once, on average over a day.", min=_PEERS[0], max=_PEERS[1])
]
TflopsOption = Annotated[
    float | None, option(_PANEL, "X", f"Their mean TFLOP/s in training: {_SPEEDS}.", min=_TFLOPS[0], max=_TFLOPS[1])
]


def ask_for_expected_swarm(options: RunOptions) -> RunOptions:
    """The options with the founder's answers, if there is a terminal. Raises UsageError."""
    peers, tflops = options.peers, options.tflops
    if tflops is not None and math.isnan(tflops):
        raise UsageError(f"--tflops takes a number: {_SPEEDS}")
    most = _ADAPTER_TFLOPS if options.lora else _TFLOPS[1]
    if tflops is not None and tflops > most:
        raise UsageError(f"an adapter is not planned for clusters: give --tflops {most} or less, or leave --lora out")
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return options
    with redirect_stdout(sys.stderr):  # `input` writes to standard output, which is for the result alone
        if peers is None:
            question = f"How many machines will train at once, on average over a day? [{USUAL_SWARM}]"
            peers = _answer(question, int, *_PEERS)
        if tflops is None:
            # A CPU is not the default, because most runs are founded on a server that does not train.
            if not has_gpu():
                print("This machine has no GPU. If the peers have none either, answer cpu for steps that suit them.")
            question = f"How many TFLOP/s does one reach in training ({_SPEEDS})? [{GPU_TFLOPS:g}]"
            tflops = _answer(question, lambda text: _NAMED.get(text.lower()) or float(text), _TFLOPS[0], most)
    return dataclasses.replace(options, peers=peers, tflops=tflops)


def has_gpu() -> bool:
    from peers.machine.drivers import builds, present

    gpu = present(Path("/"), builds())
    return gpu is not None and not gpu.is_integrated


def _answer(question: str, read: Callable[[str], _Number], least: float, most: float) -> _Number | None:
    """None after an empty line."""
    while text := str(typer.prompt(question, default="", show_default=False)).strip():
        with suppress(ValueError):
            if least <= (number := read(text)) <= most:
                return number
        print(f"Type a {'whole ' * (read is int)}number from {least} to {most}, or only Enter.")
    return None
