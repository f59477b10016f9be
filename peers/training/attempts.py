"""Runs work that may run out of memory, so that all ranks learn the outcome and react in the same way.

A *rank* is one of the trainer's processes, of which there is one for each device. Every attempt ends with one *vote*,
an all-reduce that tells all ranks whether any of them failed. Under FSDP, each collective begins with such a vote too
(`stop_if_another_failed`). A rank that fails in the middle of a layer therefore meets the others at their next
collective, and none of them waits forever.

If other programs hold the device's memory, `MemoryWaiter` waits for it instead of ending the peer.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from peers.machine.accelerator import Device
from peers.machine.device import (
    MemoryShortage,
    NoMemoryError,
    cause_of,
    is_out_of_memory,
    keep_within_free,
    release_memory,
)
from peers.terminal.figures import format_size
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks

POLL_INTERVAL_S = 1.0
_RETRY_INTERVAL_S = 60.0
"""How often work is retried without a sign of more memory, which not every driver gives.

Retries are rare because each one takes memory from the other program.
"""
DRIVER_AND_DESKTOP_SHARE = 1 / 8
"""The share of a card's memory that the driver and the desktop may hold, and that is not expected to come back."""
Idle = Callable[[float], bool]
"""A function that waits for at most the given seconds, and returns False if the work is no longer wanted."""


@dataclass(frozen=True)
class Failed:
    """The outcome of a failed attempt, which is the same on all ranks."""

    cause: str
    is_out_of_memory: bool


class _AnotherFailedError(Exception):
    """Ends this rank's attempt after a vote has shown that another rank failed."""


def attempt(
    work: Callable[[], object], ranks: Ranks, expects: Callable[[Exception], bool] = is_out_of_memory
) -> Failed | None:
    """Run `work` on all ranks. Return None if it succeeded everywhere, and otherwise the first rank's failure.

    An error for which `expects` returns False is raised as usual.
    """
    cause = ""
    has_other_error = False
    # Each rank votes exactly once on a failure: inside `work`, or in one of the two branches below.
    try:
        work()
    except _AnotherFailedError:
        pass
    except Exception as error:
        if not expects(error):
            raise
        cause = cause_of(error)  # keep only the text, because the error's traceback holds tensors
        has_other_error = not is_out_of_memory(error)
        ranks.any(condition=True)
    else:
        if not ranks.any(condition=False):
            return None

    causes = ranks.gather(cause.encode())
    failed_rank = next(rank for rank, text in enumerate(causes) if text)
    prefix = f"rank {failed_rank}: " if ranks.count > 1 else ""
    any_has_other_error = ranks.any(condition=has_other_error)
    return Failed(prefix + causes[failed_rank].decode(), is_out_of_memory=not any_has_other_error)


def stop_if_another_failed(ranks: Ranks) -> None:
    """End this rank's attempt if another rank has failed. Call it inside `attempt`, before each collective."""
    if ranks.any(condition=False):
        raise _AnotherFailedError


def require(what: str, work: Callable[[], object], device: Device, ranks: Ranks) -> None:
    """Run work that has no smaller alternative. If it fails on one rank, all ranks raise NoMemoryError."""
    failure = attempt(work, ranks)
    if failure is not None:
        raise NoMemoryError(what, device, failure.cause)


def reserve_memory(what: str, size_bytes: int, device: Device, ranks: Ranks) -> None:
    """Reserve memory in torch's allocator for later work that cannot fail cleanly. Raises NoMemoryError."""
    require(what, lambda: torch.empty(size_bytes, dtype=torch.uint8, device=device.kind), device, ranks)


def wait_for_autograd(device: Device) -> None:
    """Return once autograd has dropped the activations of a backward pass that has failed.

    An accelerator's backward pass runs in a thread of its own, which reports an error before it frees anything. A retry
    could therefore find the memory still taken. That thread makes one pass at a time, so an empty pass waits for it.
    """
    empty = torch.empty(0, device=device.kind, requires_grad=True)
    empty.backward(torch.empty_like(empty))


def clean_up(model: Any) -> None:
    """Free what a failed pass has left: gradients, FSDP's gathered weights, and the allocator's cache."""
    model.zero_grad(set_to_none=True)
    if hasattr(model, "reset_iter_state"):
        model.reset_iter_state()
        model.zero_grad(set_to_none=True)  # the model held the gathered parameters before, and holds the shards now
    release_memory()


def max_bytes_held_by_others(shortage: MemoryShortage, ranks: Ranks) -> int:
    """Note a shortage, and return the most memory that other programs hold on any rank's device."""
    own_bytes = shortage.note()
    return max(int(text) for text in ranks.gather(str(own_bytes).encode()))


class MemoryWaiter:
    """Retries work until other programs have freed enough of the device's memory. All ranks make the same calls."""

    def __init__(self, device: Device, ranks: Ranks, warn: Callable[[str], None]) -> None:
        self._device = device
        self._ranks = ranks
        self._warn = warn
        self._shortage = MemoryShortage(device)
        self._limit_updated_s = -POLL_INTERVAL_S
        self.has_stepped = False
        """Whether a step has fitted before, which means that waiting will make it fit again."""

    def retry_until_fits[T](self, work: Callable[[], T], idle: Idle) -> T | None:
        """Repeat `work` while it raises NoMemoryError. Return its result, or None if `idle` ends the wait.

        Raises:
            NoMemoryError: The work does not fit although the device is almost free.
        """
        is_waiting = False
        # Even a free device gets one retry, since another program may have ended just after the failure.
        may_retry_at_once = True
        while True:
            if process_s() - self._limit_updated_s >= POLL_INTERVAL_S:
                self._update_memory_limit()
            try:
                result = work()
            except NoMemoryError as error:
                what = error.what
                cause = error.cause
            else:
                if is_waiting:
                    self._warn(f"{self._device.name} has memory again: the trainer continues")
                return result

            release_memory()
            held_bytes = max_bytes_held_by_others(self._shortage, self._ranks)
            waiting_can_help = self.has_stepped or held_bytes > DRIVER_AND_DESKTOP_SHARE * self._device.memory_bytes
            if waiting_can_help:
                if not is_waiting:
                    self._warn_of_wait(what, held_bytes)
                is_waiting = True
                if not self._wait_for_memory(idle):
                    return None
            elif may_retry_at_once:
                may_retry_at_once = False
            else:
                raise NoMemoryError(what, self._device, cause)
            self._update_memory_limit()

    def _warn_of_wait(self, what: str, held_bytes: int) -> None:
        reason = f", since other programs hold {format_size(held_bytes)}" if held_bytes else " at present"
        self._warn(f"the trainer waits: {what} does not fit into the memory of {self._device.name}{reason}")

    def _wait_for_memory(self, idle: Idle) -> bool:
        """Wait until a retry is worthwhile. Return False if `idle` ends the wait first."""
        retry_at_s = process_s() + _RETRY_INTERVAL_S
        while idle(POLL_INTERVAL_S):
            if self._ranks.any(condition=self._shortage.has_eased() or process_s() > retry_at_s):
                return True
        return False

    def _update_memory_limit(self) -> None:
        keep_within_free(self._device)
        self._limit_updated_s = process_s()
