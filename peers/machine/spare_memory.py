"""Predicts how much memory a running trainer has to spare, what it should leave free, and what it can fall back to.

A trainer starts in the *memory mode* that `memory_plan.py` chooses. If its accelerator's memory runs out all the same,
it can switch to a smaller mode: from `float32` to `lean`, and from there to `streamed`, which keeps the model in host
memory.
"""

from peers.machine.accelerator import MemoryMode
from peers.machine.memory_plan import (
    available_memory_modes,
    choose_memory_mode,
    free_device_bytes,
    is_sharded,
    trainer_peak,
)
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup, ranks_of
from swarm.charter.manifest import Charter


def headroom_bytes(charter: Charter, setup: TrainerSetup) -> int:
    """Return the accelerator memory that the trainer should leave free.

    On a machine that its owner also uses, this is up to a tenth of the device. With unified memory, as in a Mac,
    it also includes whatever the host cannot spare.
    """
    memory_mode = choose_memory_mode(charter, setup)
    left_bytes = free_device_bytes(setup) - trainer_peak(charter, setup, memory_mode).accelerator_bytes
    headroom = 0
    if setup.has_unified_memory:
        spare_bytes = max(0, spare_memory_bytes(charter, setup, memory_mode))
        headroom = max(headroom, left_bytes - spare_bytes)
    if setup.is_shared:
        # Never take more than half of what the smallest step leaves, or a run that fits the card would wait for ever.
        headroom = max(headroom, min(setup.device_bytes // 10, left_bytes // 2))
    return headroom


def fallback_memory_modes(charter: Charter, setup: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the smaller memory modes that a running trainer can switch to, while the node's vectors stay in place."""
    modes = available_memory_modes(charter, setup)
    planned_mode = needs_of(charter, setup).memory_mode
    if setup.memory_mode != "auto" or planned_mode is None or is_sharded(charter, setup):
        return ()

    is_host_memory_unknown = not setup.memory_bytes
    has_host_memory = is_host_memory_unknown or spare_memory_bytes(charter, setup, "streamed") >= 0
    may_stream = has_host_memory and ranks_of(charter, setup) == 1
    smaller_modes = modes[modes.index(planned_mode) + 1 :]
    return tuple(mode for mode in smaller_modes if mode != "streamed" or may_stream)


def spare_memory_bytes(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the host memory that the peer has left with its trainer in this mode. It may be negative."""
    planned = needs_of(charter, setup)
    node_bytes = planned.node_bytes + planned.shared_bytes
    return setup.memory_bytes - node_bytes - trainer_peak(charter, setup, memory_mode).host_bytes
