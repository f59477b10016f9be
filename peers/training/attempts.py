"""Attempts at work that may run out of memory. All ranks learn the outcome, so that they go on in the same way.

Every attempt ends with one vote. Under FSDP each collective begins with such a vote too (`stop_if_another_failed`). So
a rank that fails in the middle of a layer meets the others at their next collective, and none waits for ever.

If other programs hold the device's memory, `MemoryWaiter` waits for it instead of ending the peer.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from peers.machine.accelerator import Device
from peers.machine.device import NoMemoryError, Shortage, cause_of, is_out_of_memory, keep_within_free, release_memory
from peers.terminal.figures import format_size
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks

POLL_INTERVAL_S = 1.0
_TRY_EVERY_S = 60.0
"""Also without a sign of more memory, since not every driver tells. Each try takes memory from the other program."""
DRIVER_AND_DESKTOP_SHARE = 1 / 8
"""A share of a card that is not expected to come back."""
T = TypeVar("T")
Idle = Callable[[float], bool]
"""Passes at most so many seconds. Returns False if the work is not wanted any more."""


@dataclass(frozen=True)
class Failed:
    """The same on all ranks."""

    cause: str
    is_out_of_memory: bool


class _AnotherFailedError(Exception):
    """Ends this rank's attempt; the vote has been taken."""


def attempt(
    work: Callable[[], object], ranks: Ranks, expects: Callable[[Exception], bool] = is_out_of_memory
) -> Failed | None:
    """Does some work on all ranks. Returns None if all of them did it. Errors that it does not expect are raised."""
    cause, is_memory = "", True
    try:
        work()
    except _AnotherFailedError:
        pass
    except Exception as error:
        if not expects(error):
            raise
        cause, is_memory = cause_of(error), is_out_of_memory(error)  # not the error: its traceback holds tensors
        ranks.any(condition=True)
    else:
        if not ranks.any(condition=False):
            return None
    number, told = next(each for each in enumerate(ranks.gather(cause.encode())) if each[1])
    where = f"rank {number}: " if ranks.count > 1 else ""
    return Failed(where + told.decode(), not ranks.any(condition=not is_memory))


def stop_if_another_failed(ranks: Ranks) -> None:
    """Call it inside an attempt, before a collective."""
    if ranks.any(condition=False):
        raise _AnotherFailedError


def require(what: str, work: Callable[[], object], device: Device, ranks: Ranks) -> None:
    """Does work that cannot do with less. Raises NoMemoryError on all ranks if it fails on one."""
    if (failed := attempt(work, ranks)) is not None:
        raise NoMemoryError(what, device, failed.cause)


def reserve_memory(what: str, size_bytes: int, device: Device, ranks: Ranks) -> None:
    """Makes sure of memory for work that cannot fail cleanly. Torch's allocator keeps it. Raises NoMemoryError."""
    require(what, lambda: torch.empty(size_bytes, dtype=torch.uint8, device=device.kind), device, ranks)


def clean_up(model: Any) -> None:
    """Frees what a failed pass has left: gradients, FSDP's gathered weights, and the allocator's cache."""
    model.zero_grad(set_to_none=True)
    if hasattr(model, "reset_iter_state"):
        model.reset_iter_state()
        model.zero_grad(set_to_none=True)  # the model held the gathered parameters before, and holds the shards now
    release_memory()


class MemoryWaiter:
    """All ranks make the same calls."""

    def __init__(self, device: Device, ranks: Ranks, warn: Callable[[str], None]) -> None:
        self._device = device
        self._ranks = ranks
        self._warn = warn
        self._shortage = Shortage(device)
        self._limited_s = -POLL_INTERVAL_S
        self.has_stepped = False
        """Whether a step has fitted before: then it will fit again."""

    def retry_until_fits(self, work: Callable[[], T], idle: Idle) -> T | None:
        """Repeats work that raises NoMemoryError. Returns None if `idle` ends the wait.

        Raises:
            NoMemoryError: the work does not fit although the device is all but free.
        """
        is_waiting, tries_left = False, 1  # one more, since another program may have ended just after the failure
        while True:
            if process_s() - self._limited_s >= POLL_INTERVAL_S:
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
            if self.has_stepped or held_bytes > DRIVER_AND_DESKTOP_SHARE * self._device.memory_bytes:
                if not is_waiting:
                    held = f", since other programs hold {format_size(held_bytes)}" if held_bytes else " at present"
                    self._warn(f"the trainer waits: {what} does not fit into the memory of {self._device.name}{held}")
                is_waiting = True
                if not self._await_change(idle):
                    return None
            elif (tries_left := tries_left - 1) < 0:
                raise NoMemoryError(what, self._device, cause)
            self._limit()

    def _await_change(self, idle: Idle) -> bool:
        until_s = process_s() + _TRY_EVERY_S
        while idle(POLL_INTERVAL_S):
            if self._ranks.any(condition=self._shortage.has_eased() or process_s() > until_s):
                return True
        return False

    def _limit(self) -> None:
        keep_within_free(self._device)
        self._limited_s = process_s()
