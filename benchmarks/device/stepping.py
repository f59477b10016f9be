"""Makes tokens for the benches of the trainer's step, times their work, and limits their memory."""

import resource
from collections.abc import Callable
from typing import Any

import psutil
import torch

from benchmarks.harness import available_memory_bytes
from peers.machine.accelerator import Device
from peers.machine.device import peak_bytes, wait_for
from peers.machine.device_memory import keep_within_free
from swarm.clock import process_s

BOUNDARY = 0
_DOCUMENT_TOKENS = 500
"""The mean length of a document."""
_OF_FREE_MEMORY = 0.9
"""Share of the free memory that a bench on the CPU may take. Beyond it an allocation fails, before the kernel ends the
bench.
"""


def documents(model: Any, rows: int, length: int) -> torch.Tensor:
    """Random tokens [rows, length + 1] of the model's whole vocabulary, with `BOUNDARY` between documents."""
    generator = torch.Generator().manual_seed(0)
    tokens_BL = torch.randint(1, len(model.get_input_embeddings().weight), (rows, length + 1), generator=generator)
    return tokens_BL.masked_fill(torch.rand(tokens_BL.shape, generator=generator) < 1 / _DOCUMENT_TOKENS, BOUNDARY)


def reset_peak(device: Device) -> None:
    if peak_bytes(device) is not None:
        torch.accelerator.reset_peak_memory_stats()


def seconds_of(work: Callable[[], object], device: Device, least_s: float) -> float:
    """The mean time of work that is repeated for `least_s`."""
    wait_for(device)
    began_s, count = process_s(), 0
    while count == 0 or process_s() - began_s < least_s:
        work()
        wait_for(device)
        count += 1
    return (process_s() - began_s) / count


def limit_memory(device: Device) -> None:
    """Limits this process to the free memory of a device. Then running out raises an error, also on a CPU."""
    if device.kind != "cpu":
        keep_within_free(device)
        return
    held = psutil.Process().memory_info().data
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (held + int(_OF_FREE_MEMORY * available_memory_bytes()), hard))
