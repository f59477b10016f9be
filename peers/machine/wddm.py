"""Finds the memory that is really free on an NVIDIA card under Windows' driver model (WDDM), which WSL2 uses too.

There, CUDA's figure ignores other programs, because Windows would make room by moving memory to the host. Steps then
become many times slower, without an error. NVML, the driver's management library, counts all programs.
"""

import atexit
import math
from functools import cache
from pathlib import Path

from peers.machine.nvml import Nvml
from swarm.clock import process_s
from swarm.platform import desktop

_WSL_GPU = Path("/dev/dxg")
_PAUSE_AFTER_FAILURE_S = 600.0
"""A trainer asks every second, and a query that fails may take ten."""


def free_bytes(uuid: str) -> int | None:
    """Return a card's free memory according to NVML, or None if that does not answer or CUDA's own figure is right."""
    if not desktop.IS_WINDOWS and not _WSL_GPU.exists():
        return None
    return _meter().free_bytes(uuid)


class _Meter:
    """This process's connection to NVML."""

    def __init__(self) -> None:
        self._nvml = Nvml(keeps_session=True)  # a process that uses CUDA keeps the card awake anyway
        self._failed_at_s = -math.inf
        atexit.register(self._nvml.close)

    def free_bytes(self, uuid: str) -> int | None:
        if process_s() - self._failed_at_s < _PAUSE_AFTER_FAILURE_S:
            return None
        loads = self._nvml.loads([uuid], has_trainer=False).loads
        if not loads:
            self._failed_at_s = process_s()
            return None
        return loads[0].free_bytes


@cache
def _meter() -> _Meter:
    return _Meter()
