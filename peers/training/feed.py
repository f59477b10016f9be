"""Feeds tokens to inner steps from a background thread that draws batches ahead.

Batches are pinned where the system allows it, so that no step waits for their copy. They take no accelerator memory.

Shapes: a drawn batch has B sequences, and a step takes b. Each has L tokens, plus the token to predict.
"""

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from peers.machine.accelerator import Device
from swarm.clock import process_s

_PREFETCHED_BATCHES = 4
_CLOSE_POLL_S = 0.2
_PATIENCE_S = 2.0
"""A step that waits longer than this for its tokens reports it."""


class Feed:
    """A prefetching source of tokens that gives each step as many sequences as it wants. It is a context manager."""

    def __init__(
        self,
        batches: Iterator[NDArray[Any]],
        device: Device,
        taken: int = 0,
        on_starved: Callable[[], None] = lambda: None,
    ) -> None:
        """Start the thread that draws batches.

        Args:
            batches: An endless stream of tokens [B, L+1].
            taken: The number of sequences that earlier feeds gave to steps.
            on_starved: Called in the step's thread when it has waited some seconds for a batch.
        """
        self._on_starved = on_starved
        self.taken = taken
        """The number of sequences given to steps, by earlier feeds too."""
        self.waited_s = 0.0
        """The time that steps have spent waiting for tokens."""
        self._batches = batches
        self._may_pin = device.kind not in ("cpu", "mps")  # a Mac's CPU and GPU share their memory
        self._queue: queue.Queue[Tensor | BaseException] = queue.Queue(_PREFETCHED_BATCHES)
        self._ready: list[Tensor] = []
        """The sequences that have left the queue, but that no step has taken yet."""
        self._failure: BaseException | None = None
        """The error that ended the drawing thread."""
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._draw, name="feed", daemon=True)
        self._thread.start()

    def take(self, sequences: int) -> Tensor:
        """Return the next `sequences` sequences [b, L+1]. Raises DataError if the text is unreadable."""
        began_s = process_s()
        while sum(map(len, self._ready)) < sequences:
            self._ready.append(self._next_batch())
        self.waited_s += process_s() - began_s

        # Batches are joined, which copies them, only if the first is too short. Unused rows stay for the next step.
        if len(self._ready[0]) >= sequences:
            tokens_BL, *later = self._ready
        else:
            tokens_BL = torch.cat(self._ready)
            later = []
        self._ready = [rows for rows in (tokens_BL[sequences:], *later) if len(rows)]
        self.taken += sequences
        return tokens_BL[:sequences]

    def __enter__(self) -> Feed:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the thread that draws batches."""
        self._is_closed.set()
        self._thread.join()

    def _next_batch(self) -> Tensor:
        """Wait for the next batch. Once the drawing thread has failed, every call raises its error."""
        if self._failure is not None:
            raise self._failure

        batch = self._get()
        if isinstance(batch, BaseException):
            self._failure = batch
            raise batch
        return batch

    def _get(self) -> Tensor | BaseException:
        with suppress(queue.Empty):
            return self._queue.get(timeout=_PATIENCE_S)
        self._on_starved()
        return self._queue.get()

    def _draw(self) -> None:
        try:
            for batch_BL in self._batches:
                if not self._put(self.pin(torch.from_numpy(batch_BL))):
                    return
        except BaseException as error:  # noqa: BLE001 - the step raises it
            self._put(error)

    def _put(self, item: Tensor | BaseException) -> bool:
        """Queue an item once there is space. Return False if the feed was closed first."""
        while not self._is_closed.is_set():
            with suppress(queue.Full):
                self._queue.put(item, timeout=_CLOSE_POLL_S)
                return True
        return False

    def pin(self, batch_BL: Tensor) -> Tensor:
        """Return the batch in pinned memory, which the device reads by itself, or unchanged if the system has none."""
        if self._may_pin:
            try:
                return batch_BL.pin_memory()
            except RuntimeError:
                self._may_pin = False
        return batch_BL
