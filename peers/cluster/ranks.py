"""Coordinates the ranks of a job while they obey a gateway's order, so that they all succeed or all fail.

An error on one rank alone would leave the others waiting in a collective forever. So each part of an order that can
fail runs inside `RankGroup.failing_together`.
"""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

_FAILURES = (OSError, LookupError, TypeError, ValueError)
"""The errors of files and orders. Any other one ends the job, because its ranks may be in different collectives."""


class OrderError(Exception):
    """An order cannot be obeyed. All ranks raise this together."""


class RankGroup:
    """All ranks of a job. They must make the same calls in the same order. One process needs no process group."""

    def __init__(self) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.size = dist.get_world_size() if dist.is_initialized() else 1
        self._group: Any = None
        if self.size > 1:
            # Ranks wait for each other on the CPU, where waiting is idle and NCCL's watchdog does not count.
            self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1))

    @contextmanager
    def failing_together(self) -> Generator[None]:
        """Wait for all ranks at the end of a block. If it has failed on any of them, all raise OrderError."""
        failure = None
        try:
            yield
        except _FAILURES as error:
            failure = f"rank {self.rank}: {type(error).__name__}: {error}"

        if self.any(failure is not None):
            failures = [text for text in self.gather(failure) if text]
            raise OrderError(self.broadcast(failures[0] if failures else None))

    def any(self, is_true: bool) -> bool:
        """Return whether something is true on any rank."""
        count = torch.tensor([int(is_true)], device="cpu")
        if self.size > 1:
            dist.all_reduce(count, group=self._group)
        return bool(count)

    def gather[T](self, value: T) -> list[T]:
        """Return the values of all ranks on rank 0, and an empty list elsewhere."""
        values = [value] * self.size if self.rank == 0 else []
        if self.size > 1:
            dist.gather_object(value, values or None, 0, self._group)
        return values

    def broadcast[T](self, value: T) -> T:
        """Return rank 0's value on all ranks."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]
