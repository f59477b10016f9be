"""Sockets and pipes on Linux and macOS. They are polled, because `select` refuses descriptors from 1,024 on."""

import os
import select
import socket
import sys
from collections.abc import Collection
from typing import Literal

assert sys.platform != "win32"

_MAX_DESCRIPTORS = 253
"""The most file descriptors that one message can carry (the kernel's SCM_MAX_FD)."""


class SocketTransfer:
    """Lets a thread receive from, or send to, a socket of the event loop.

    It has its own descriptor, because the loop's number may be reused once that is closed.
    """

    def __init__(self, descriptor: int, direction: Literal["receive", "send"]) -> None:
        self._descriptor = os.dup(descriptor)
        self._system_call = os.readv if direction == "receive" else os.writev
        self._poller = select.poll()
        self._poller.register(self._descriptor, select.POLLIN if direction == "receive" else select.POLLOUT)

    def wait(self, limit_ms: int) -> bool:
        """Wait until `move` can make progress or would fail, and return whether that happened in time."""
        return bool(self._poller.poll(limit_ms))

    def move(self, buffer: memoryview) -> int:
        """Fill or send the beginning of a buffer, and return the number of bytes. May raise BlockingIOError."""
        return self._system_call(self._descriptor, [buffer])

    def close(self) -> None:
        os.close(self._descriptor)


def writable_sockets(descriptors: Collection[int]) -> list[int]:
    """Return those of some sockets' descriptors on which a write would not block."""
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLOUT)
    return [descriptor for descriptor, _ in poller.poll(0)]


def wait_for_pipe(descriptor: int, limit_s: float) -> bool:
    """Wait until a pipe has data or has lost its writer, and return whether that happened in time."""
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(1000 * limit_s))


def receive_with_descriptors(connection: socket.socket, size_bytes: int) -> tuple[bytes, list[int]]:
    """Receive bytes, and any file descriptors that were sent with them, which the caller must close."""
    data, descriptors, _, _ = socket.recv_fds(connection, size_bytes, _MAX_DESCRIPTORS)
    return data, descriptors
