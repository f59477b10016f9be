"""Waits for a device's memory if other programs hold it, instead of ending the peer."""

from collections.abc import Callable
from typing import TypeVar

from peers.machine.accelerator import Device
from peers.machine.device import NoMemoryError, release_memory
from peers.machine.device_memory import Shortage, keep_within_free
from peers.terminal.figures import in_bytes
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks

LOOK_EVERY_S = 1.0
_TRY_EVERY_S = 60.0
"""Also without a sign of more memory, since not every driver tells. Each try takes memory from the other program."""
OF_DRIVER_AND_DESKTOP = 1 / 8
"""A share of a card that is not expected to come back."""
T = TypeVar("T")
Idle = Callable[[float], bool]
"""Passes at most so many seconds. Returns False if the work is not wanted any more."""


class Waiting:
    """All ranks make the same calls."""

    def __init__(self, device: Device, ranks: Ranks, warn: Callable[[str], None]) -> None:
        self._device = device
        self._ranks = ranks
        self._warn = warn
        self._shortage = Shortage(device)
        self._limited_s = -LOOK_EVERY_S
        self.has_stepped = False
        """Whether a step has fitted before: then it will fit again."""

    def until_it_fits(self, work: Callable[[], T], idle: Idle) -> T | None:
        """Repeats work that raises NoMemoryError. Returns None if `idle` ends the wait.

        Raises:
            NoMemoryError: the work does not fit although the device is all but free.
        """
        is_waiting, tries_left = False, 1  # one more, since another program may have ended just after the failure
        while True:
            if process_s() - self._limited_s >= LOOK_EVERY_S:
                self._limit()
            try:
                result = work()
            except NoMemoryError as error:
                what, cause = error.what, error.cause
            else:
                if is_waiting:
                    self._warn(f"{self._device.name} has memory again: the trainer goes on")
                return result
            release_memory()
            held_bytes = max(map(int, self._ranks.gather(str(self._shortage.note()).encode())))
            if self.has_stepped or held_bytes > OF_DRIVER_AND_DESKTOP * self._device.memory_bytes:
                if not is_waiting:
                    held = f", since other programs hold {in_bytes(held_bytes)}" if held_bytes else " at present"
                    self._warn(f"the trainer waits: {what} does not fit into the memory of {self._device.name}{held}")
                is_waiting = True
                if not self._await_change(idle):
                    return None
            elif (tries_left := tries_left - 1) < 0:
                raise NoMemoryError(what, self._device, cause)
            self._limit()

    def _await_change(self, idle: Idle) -> bool:
        until_s = process_s() + _TRY_EVERY_S
        while idle(LOOK_EVERY_S):
            if self._ranks.any(is_so=self._shortage.has_eased() or process_s() > until_s):
                return True
        return False

    def _limit(self) -> None:
        keep_within_free(self._device)
        self._limited_s = process_s()
