"""The simulated driver of one process: its start, its card's memory, and its pinned memory.

A process computes on one card, which `torch.accelerator.set_device_index` chooses. Its tensors always have the index 0,
since torch knows one device of a backend in Python.
"""

import os
import socket
import tempfile
import threading
import weakref
from pathlib import Path

import torch

from .machine import BROKEN, RESERVATION_FILE_PREFIX, Card, Installed


class Driver:
    """Accounts for one process's memory on its card, and raises the errors that CUDA would raise."""

    def __init__(self, machine: Installed) -> None:
        self.machine = machine
        self.index = 0
        """The card that this process uses."""
        self.used_bytes = 0
        self.peak_bytes = 0
        self.reserved_bytes = 0
        """Used or cached. Like torch, the allocator keeps freed memory, and checks its limit only for new memory."""
        # Tests read the reserved bytes from outside, through /proc and this deleted file.
        self._reservation_fd, name = tempfile.mkstemp(prefix=RESERVATION_FILE_PREFIX)
        Path(name).unlink()
        self.fraction = 1.0
        """The share of the card that this process has limited itself to."""
        self.pinned_bytes = 0
        self._is_started = not machine.starts_like_cuda

    @property
    def card(self) -> Card:
        return self.machine.cards[self.index]

    def memory_info(self, index: int) -> tuple[int, int]:
        """Return the free and the total bytes of a card."""
        self._start()
        taken_bytes = self.machine.taken_bytes(index)
        if taken_bytes == BROKEN:
            raise RuntimeError("CUDA error: unknown error\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")
        total_bytes = self.machine.cards[index].memory_bytes
        own_bytes = self.reserved_bytes if index == self.index else 0
        return max(0, total_bytes - taken_bytes - own_bytes), total_bytes

    def allocate(self, size_bytes: int) -> None:
        """Take memory from the cache or else from the card, or raise `torch.OutOfMemoryError`."""
        free_bytes, total_bytes = self.memory_info(self.index)
        new_bytes = self.used_bytes + size_bytes - self.reserved_bytes
        if new_bytes > 0:
            allowed_bytes = self.fraction * total_bytes - self.reserved_bytes
            if new_bytes > min(free_bytes, allowed_bytes):
                self.empty_cache()
                raise torch.OutOfMemoryError(
                    f"sim out of memory. Tried to allocate {size_bytes} bytes, {free_bytes} free"
                )
            self._reserve(self.reserved_bytes + new_bytes)
        self.used_bytes += size_bytes
        self.peak_bytes = max(self.peak_bytes, self.used_bytes)

    def free(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes

    def empty_cache(self) -> None:
        self._reserve(self.used_bytes)

    def _reserve(self, size_bytes: int) -> None:
        self.reserved_bytes = size_bytes
        os.pwrite(self._reservation_fd, size_bytes.to_bytes(8), 0)

    def pin(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a copy of a CPU tensor that counts as pinned memory for as long as it lives."""
        if self.pinned_bytes + tensor.nbytes > self.card.pinnable_bytes:
            raise RuntimeError("CUDA error: out of memory")
        pinned = tensor.clone()
        self.pinned_bytes += pinned.nbytes
        weakref.finalize(pinned.untyped_storage(), self._unpin, pinned.nbytes)
        return pinned

    def _unpin(self, size_bytes: int) -> None:
        self.pinned_bytes -= size_bytes

    def _start(self) -> None:
        if self._is_started:
            return
        try:
            _take_cudas_first_steps()
        except OSError as error:
            raise RuntimeError(f"Error 304: OS call failed or operation not supported on this OS ({error})") from None
        self._is_started = True


def _take_cudas_first_steps() -> None:
    """Make system calls that CUDA makes at its start and that a sandbox might forbid.

    These name a thread, listen on an abstract unix socket, and create a file of shared memory.
    """
    name = Path(f"/proc/self/task/{threading.get_native_id()}/comm")
    name.write_text(name.read_text().strip())
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0sim-uvmfd-{os.urandom(8).hex()}")
        listener.listen()
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as shared:
        shared.truncate(4096)


DRIVER = Driver(Installed.here())
