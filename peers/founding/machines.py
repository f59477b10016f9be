"""Tells a founder which machines train a new run and how, and what its server needs. Pure."""

from typing import Any

from peers.founding.first_model import usual_memory_gb
from peers.machine import wear
from peers.machine.accelerator import Rung
from peers.machine.fit import Fit, described
from peers.machine.needs import Needs, needs_of, rungs_for
from peers.machine.trainer_memory import Choices
from peers.terminal.figures import in_bytes
from swarm.charter.manifest import Charter

_NO_ROOM = 1
"""Bytes of memory with which all vectors go to files."""


def document(charter: Charter) -> list[dict[str, Any]]:
    """The needs of each rung, for `--json`."""
    return [
        {
            "rung": rung,
            "accelerator_bytes": least.accelerator_bytes,
            "memory_bytes": least.memory_bytes,
            "without_files_bytes": least.without_files_bytes,
        }
        for rung, least in _least(charter).items()
    ]


def lines(charter: Charter, gpu_gb: float) -> list[str]:
    """The rungs down to the one that the smallest card takes."""
    found: list[str] = []
    for rung, least in _least(charter).items():
        memory = f"{in_bytes(least.without_files_bytes)} of memory"
        if (
            wear.is_heavy(least, charter.training.round_seconds)
            and least.without_files_bytes > 1.25 * least.memory_bytes
        ):
            memory += f", or {in_bytes(least.memory_bytes)} with vectors in files"
        found.append(f"on the {rung} rung a PC needs {in_bytes(least.accelerator_bytes)} on its GPU, and {memory}")
        if least.accelerator_bytes <= gpu_gb * 1e9:
            break
    return found


def warnings(charter: Charter, gpu_gb: float) -> list[str]:
    """Where the usual PC with the smallest card cannot train the run, or only at a cost to its disk."""
    memory_gb = usual_memory_gb(gpu_gb)
    pc = described(gpu_gb, memory_gb)
    needs, whose = pc.needs(charter), f"--gpu-gb {gpu_gb:g} and the usual {memory_gb} GB of memory"
    if pc.fit(charter) is Fit.TOO_SMALL:
        return [
            f"a PC needs {in_bytes(needs.accelerator_bytes)} on its GPU and {in_bytes(needs.memory_bytes)} of "
            f"memory, too much for {whose}: take a smaller model, or plan for larger machines"
        ]
    if wear.is_heavy(needs, round_s := wear.least_round_s(charter, needs)):
        return [f"with {whose}, {wear.wear(needs, round_s)}: `join` asks its owner; a smaller model needs no files"]
    return []


def small_server(charter: Charter) -> Needs:
    """The needs of an auxiliary peer whose vectors lie in files."""
    return needs_of(charter, Choices(has_trainer=False, memory_bytes=_NO_ROOM))


def small_server_lines(charter: Charter) -> list[str]:
    """Nothing unless files halve the server's memory."""
    small, round_s = small_server(charter), charter.training.round_seconds
    if 2 * small.memory_bytes > small.without_files_bytes:
        return []
    needs = f"{in_bytes(small.memory_bytes)} of memory and {in_bytes(small.disk_bytes)} of disk"
    return [f"a smaller server does with {needs}, since {wear.wear(small, round_s)}"]


def _least(charter: Charter) -> dict[Rung, Needs]:
    rungs = () if charter.model.is_adapter else rungs_for(charter, Choices(on_accelerator=True))
    return {rung: needs_of(charter, Choices(on_accelerator=True, rung=rung, memory_bytes=_NO_ROOM)) for rung in rungs}
