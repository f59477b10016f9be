"""Sockets and pipes on Windows, where a socket is no file and `select` takes nothing but sockets."""

import msvcrt
import select
import socket
import sys
from collections.abc import Collection
from typing import Literal

import win32pipe

from swarm.clock import pause_s, process_s
from swarm.platform.windows.errors import os_errors

assert sys.platform == "win32"

_FIRST_PAUSE_S = 0.0005
_LONGEST_PAUSE_S = 0.02


class SocketTransfer:
    def __init__(self, descriptor: int, direction: Literal["receive", "send"]) -> None:
        self._socket = socket.socket(fileno=socket.dup(descriptor))
        self._socket.setblocking(False)
        self._is_receiving = direction == "receive"

    def wait(self, limit_ms: int) -> bool:
        readers = [self._socket] if self._is_receiving else []
        writers = [] if self._is_receiving else [self._socket]
        return any(select.select(readers, writers, [], limit_ms / 1000))

    def move(self, buffer: memoryview) -> int:
        return self._socket.recv_into(buffer) if self._is_receiving else self._socket.send(buffer)

    def close(self) -> None:
        self._socket.close()


def writable_sockets(descriptors: Collection[int]) -> list[int]:
    if not descriptors:  # Windows refuses to select among nothing.
        return []
    _, writable, _ = select.select([], list(descriptors), [], 0)
    return writable


def wait_for_pipe(descriptor: int, limit_s: float) -> bool:
    deadline_s = process_s() + limit_s
    next_pause_s = _FIRST_PAUSE_S
    while not _is_readable(descriptor):
        if process_s() >= deadline_s:
            return False
        pause_s(next_pause_s)
        next_pause_s = min(2 * next_pause_s, _LONGEST_PAUSE_S)
    return True


def _is_readable(pipe: int) -> bool:
    try:
        with os_errors():
            _, available_bytes, _ = win32pipe.PeekNamedPipe(msvcrt.get_osfhandle(pipe), 0)
    except BrokenPipeError:
        return True
    return available_bytes > 0


def receive_with_descriptors(connection: socket.socket, size_bytes: int) -> tuple[bytes, list[int]]:
    """No socket can carry descriptors."""
    return connection.recv(size_bytes), []
