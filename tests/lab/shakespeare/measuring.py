"""Starts an arm's four ranks and measures what they use. It runs within the namespaces that `isolation.py` makes."""

import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed
from typing import Any

import msgspec
import numpy as np
import psutil
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.workers import process_group
from tests.lab.shakespeare.task import PEERS, Task, new_model

FORK = multiprocessing.get_context("fork")
"""Ranks inherit the imports of torch and transformers, so their CPU time has none."""
_BARRIER = FORK.Barrier(PEERS)
_RANKS = ProcessPoolExecutor(PEERS, FORK)
"""Its processes start with the first call, and stay until the namespaces end, so that their CPU time can be read."""
Weights = NDArray[np.float32]
"""A model's parameters as one vector."""


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """What all processes of a run have used, from their start until the model was ready."""

    cpu_s: float
    wall_s: float = 0.0
    sent_bytes_per_peer: int = 0
    """A quarter of all traffic, with its TCP/IP headers. It includes what a server has sent."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one run."""

    loss: float
    tokens: int
    usage: Usage
    averagings: int = 0
    """How often the whole model was averaged."""
    details: dict[str, Any] = msgspec.field(default_factory=dict)
    charter_toml: str = ""
    """The charter of a Tapestry run, from which further arms take their settings."""


class Meter:
    """Measures all processes and all traffic of these namespaces, from its creation on."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._cpu_before_s = process_group.cpu_s(psutil.pids())
        self._bytes_before = _loopback_bytes()

    def read(self) -> Usage:
        return Usage(
            cpu_s=round(process_group.cpu_s(psutil.pids()) - self._cpu_before_s, 1),
            wall_s=round(time.monotonic() - self._began_s, 1),
            sent_bytes_per_peer=(_loopback_bytes() - self._bytes_before) // PEERS,
        )


def _loopback_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


def run_ranks[Result](train_rank: Callable[[int], Result]) -> list[Result]:
    """Call a function with each rank, in four processes at once. Return their results, or raise the first error."""
    futures = [_RANKS.submit(train_rank, rank) for rank in range(PEERS)]
    for future in as_completed(futures):
        future.result()
    return [future.result() for future in futures]


def wait_for_all_ranks() -> None:
    _BARRIER.wait()


def weights_of(model: nn.Module) -> Weights:
    return parameters_to_vector(model.parameters()).detach().numpy()


def score_weights(task: Task, weights: Weights) -> float:
    model = new_model()
    vector_to_parameters(torch.from_numpy(weights), model.parameters())
    return task.score(model)
