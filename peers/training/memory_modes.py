"""Tracks a trainer's memory mode, and decides whether it falls back to a lower one when memory runs out.

A memory mode is the way in which the trainer holds the model. From the highest to the lowest, they are `float32`,
`lean` (bf16 weights and an 8-bit optimizer state) and `streamed` (like lean, but kept in host memory). Each needs less
of the device than the one before.

A running trainer never returns to a higher mode. So if another program leaves too little memory for any mode, the
trainer waits for that program instead of stepping down.
"""

from dataclasses import replace

from peers.machine.accelerator import Device, MemoryMode
from peers.machine.device import MemoryShortage, memory_info, release_memory
from peers.machine.memory_plan import available_memory_modes, choose_memory_mode
from peers.machine.needs import needs_of
from peers.machine.spare_memory import fallback_memory_modes, spare_memory_bytes
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.training.attempts import DRIVER_AND_DESKTOP_SHARE, max_bytes_held_by_others
from swarm.charter.manifest import Charter
from swarm.diloco.ranks import ALONE, Ranks

_LAYER_INPUTS_SHARE = 1 / 2
"""The share of the machine's spare memory that streamed mode may use for the layers' inputs."""


class MemoryModeSelector:
    """Holds a trainer's current memory mode and the lower ones that are left. All ranks make the same calls."""

    def __init__(self, charter: Charter, setup: TrainerSetup, device: Device, ranks: Ranks = ALONE) -> None:
        self._charter = charter
        self._setup = setup
        self._device = device
        self._ranks = ranks
        self.memory_mode: MemoryMode = choose_memory_mode(charter, setup)
        self._fallbacks: list[MemoryMode] = list(fallback_memory_modes(charter, setup))

        self.host_bytes = 0
        """The host memory that streamed mode may use for the layers' inputs."""
        if "streamed" in (self.memory_mode, *self._fallbacks):
            spare_bytes = spare_memory_bytes(charter, setup, "streamed")
            self.host_bytes = max(0, int(_LAYER_INPUTS_SHARE * spare_bytes))

        if setup.memory_mode == self.memory_mode:
            self._reason = "as asked"
        elif len(available_memory_modes(charter, setup)) == 1:
            self._reason = "the only one for this kind of training"
        else:
            self._reason = "the fastest that fits"

    @property
    def description(self) -> str:
        """The current mode and the reason for it, as a phrase for the screen."""
        return f"in {self.memory_mode} mode, {self._reason}"

    def choose_fallback(self) -> MemoryMode | None:
        """Return the mode to fall back to now that memory has run out, or None if the trainer should wait or end."""
        if not self._fallbacks:
            return None

        release_memory()
        held_bytes = max_bytes_held_by_others(MemoryShortage(self._device), self._ranks)
        if held_bytes <= DRIVER_AND_DESKTOP_SHARE * self._device.memory_bytes:
            return self._fallbacks[0]  # waiting would gain nothing
        free_bytes = memory_info(self._device.kind)[0]
        if self._ranks.any(condition=free_bytes == 0):
            return None  # another program has taken what the trainer freed, and would take more

        usable_bytes = self._device.memory_bytes - self._device.headroom_bytes - held_bytes
        for mode in self._fallbacks:
            if self._predict_bytes(mode) <= usable_bytes:
                return mode
        return None

    def step_down(self, memory_mode: MemoryMode, what: str) -> None:
        """Switch to a lower mode, because `what` did not fit in the current one."""
        self._reason = f"since {what} did not fit in {self.memory_mode} mode (a restart chooses anew)"
        self._fallbacks = self._fallbacks[self._fallbacks.index(memory_mode) + 1 :]
        self.memory_mode = memory_mode

    def rule_out(self, memory_mode: MemoryMode, why: str) -> None:
        """Remove a mode from the fallbacks, and add the reason to the description."""
        self._fallbacks.remove(memory_mode)
        self._reason += f" ({why})"

    def _predict_bytes(self, memory_mode: MemoryMode) -> int:
        """Return the device memory that a mode needs. The driver's is left out, as it counts as held by others."""
        predicted = needs_of(self._charter, replace(self._setup, memory_mode=memory_mode))
        return predicted.accelerator_bytes - DRIVER_BYTES
