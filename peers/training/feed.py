"""Feeds tokens to inner steps: a thread draws them ahead.

Buffers are pinned where the system allows that, so that no step waits for their copy. They take no accelerator memory.

Shapes: b sequences of L tokens each, plus the token to predict.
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

_AHEAD = 4
"""Batches that are drawn ahead."""
_TICK_S = 0.2
_PATIENCE_S = 2.0
"""A step that waits longer for its tokens says so."""


class Feed:
    """Gives each step as many sequences as it wants. Use as a context manager."""

    def __init__(
        self,
        batches: Iterator[NDArray[Any]],
        device: Device,
        taken: int = 0,
        starved: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            batches: an endless stream of [B, L+1] tokens, from which a thread draws.
            taken: sequences that an earlier feed gave to steps.
            starved: called in the step's thread when it has waited for a batch for some seconds.
        """
        self._starved = starved
        self.taken = taken
        """Sequences given to steps, by earlier feeds too."""
        self.waited_s = 0.0
        """Time in which steps waited for tokens."""
        self._batches = batches
        self._may_pin = device.kind not in ("cpu", "mps")  # a Mac has one memory
        self._drawn: queue.Queue[Tensor | BaseException] = queue.Queue(_AHEAD)
        self._ready: list[Tensor] = []
        self._failure: BaseException | None = None
        """The reason why no more can be drawn."""
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._draw, name="feed", daemon=True)
        self._thread.start()

    def take(self, sequences: int) -> Tensor:
        """The next `sequences` sequences [b, L+1]. Raises DataError if the text is unreadable."""
        began_s = process_s()
        while sum(map(len, self._ready)) < sequences:
            if isinstance(drawn := self._failure or self._next(), BaseException):
                self._failure = drawn
                raise drawn
            self._ready.append(drawn)
        self.waited_s += process_s() - began_s
        together = self._ready[0] if len(self._ready[0]) >= sequences else torch.cat(self._ready)
        rest = [together[sequences:], *(self._ready[1:] if together is self._ready[0] else ())]
        self._ready = [each for each in rest if len(each)]
        self.taken += sequences
        return together[:sequences]

    def __enter__(self) -> "Feed":
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _next(self) -> Tensor | BaseException:
        with suppress(queue.Empty):
            return self._drawn.get(timeout=_PATIENCE_S)
        self._starved()
        return self._drawn.get()

    def _draw(self) -> None:
        try:
            for batch_BL in self._batches:
                if not self._put(self._pinned(torch.from_numpy(batch_BL))):
                    return
        except BaseException as error:  # noqa: BLE001 - the step raises it
            self._put(error)

    def _put(self, drawn: Tensor | BaseException) -> bool:
        """False if the feed was closed."""
        while not self._is_over.is_set():
            with suppress(queue.Full):
                self._drawn.put(drawn, timeout=_TICK_S)
                return True
        return False

    def _pinned(self, batch_BL: Tensor) -> Tensor:
        """The batch in pinned memory, which the device reads by itself; unchanged if the system has no such memory."""
        if self._may_pin:
            try:
                return batch_BL.pin_memory()
            except RuntimeError:
                self._may_pin = False
        return batch_BL
