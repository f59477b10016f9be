"""The memory mode that a trainer is on, and whether it steps down when memory runs out.

A trainer never steps up again while it runs. So it rather waits for a program that leaves no memory mode any room.
"""

from dataclasses import replace

from peers.machine import needs
from peers.machine.accelerator import Device, MemoryMode
from peers.machine.device import Shortage, memory_info, release_memory
from peers.machine.trainer_memory import DRIVER_BYTES, Choices
from peers.training.attempts import DRIVER_AND_DESKTOP_SHARE
from swarm.charter.manifest import Charter
from swarm.diloco.ranks import ALONE, Ranks

_FOR_INPUTS = 1 / 2
"""A share of the machine's spare memory, for the layers' inputs in streamed mode."""


class MemoryModeSelector:
    """All ranks make the same calls."""

    def __init__(self, charter: Charter, choices: Choices, device: Device, ranks: Ranks = ALONE) -> None:
        self.memory_mode: MemoryMode = needs.choose_memory_mode(charter, choices)
        self.host_bytes = 0
        """The machine's memory for the layers' inputs in streamed mode."""
        self._charter, self._choices, self._device, self._ranks = charter, choices, device, ranks
        self._below: list[MemoryMode] = list(needs.fallback_memory_modes(charter, choices))
        if "streamed" in (self.memory_mode, *self._below):
            self.host_bytes = max(0, int(_FOR_INPUTS * needs.spare_memory_bytes(charter, choices, "streamed")))
        if choices.memory_mode == self.memory_mode:
            self._why = "as asked"
        elif len(needs.available_memory_modes(charter, choices)) == 1:
            self._why = "the only one for this kind of training"
        else:
            self._why = "the fastest that fits"

    @property
    def description(self) -> str:
        """For the screen."""
        return f"in {self.memory_mode} mode, {self._why}"

    def lower(self) -> MemoryMode | None:
        """The mode to step down to now that memory has run out; None if the trainer should wait or end instead."""
        if not self._below:
            return None
        release_memory()
        held_bytes = max(map(int, self._ranks.gather(str(Shortage(self._device).note()).encode())))
        if held_bytes <= DRIVER_AND_DESKTOP_SHARE * self._device.memory_bytes:
            return self._below[0]  # waiting would bring nothing
        if self._ranks.any(condition=memory_info(self._device.kind)[0] == 0):
            return None  # another program has taken what the trainer freed, and would take more
        left_bytes = self._device.memory_bytes - self._device.headroom_bytes - held_bytes  # the driver holds some too
        return next((memory_mode for memory_mode in self._below if self._takes_bytes(memory_mode) <= left_bytes), None)

    def step_down(self, memory_mode: MemoryMode, what: str) -> None:
        """Notes the step, and what did not fit."""
        self._why = f"since {what} did not fit in {self.memory_mode} mode (a restart chooses anew)"
        self.memory_mode, self._below = memory_mode, self._below[self._below.index(memory_mode) + 1 :]

    def rule_out(self, memory_mode: MemoryMode, why: str) -> None:
        self._below.remove(memory_mode)
        self._why += f" ({why})"

    def _takes_bytes(self, memory_mode: MemoryMode) -> int:
        predicted = needs.needs_of(self._charter, replace(self._choices, memory_mode=memory_mode))
        return predicted.accelerator_bytes - DRIVER_BYTES
