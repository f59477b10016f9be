"""The event loop on Windows.

asyncio's default loop there has no `add_reader`, so this is its selector loop. That watches at most 512 sockets, which
rules out a server.
"""

import asyncio
import signal
import socket
import threading
from collections.abc import Callable
from typing import Any

from swarm.clock import process_s

_WAKEUP_BYTES = 4096
_CLOCK_RESOLUTION_S = 1e-6


class SignalLoop(asyncio.SelectorEventLoop):
    """A selector loop that handles signals, if it is created in the main thread."""

    def __init__(self) -> None:
        super().__init__()
        self._clock_resolution = _CLOCK_RESOLUTION_S  # asyncio runs timers up to this much too early.
        self._previous_handlers: dict[int, Any] = {}
        self._wakeup_sockets: tuple[socket.socket, ...] = ()
        if threading.current_thread() is threading.main_thread():
            # No signal interrupts `select` on Windows, so an idle loop would not even notice Ctrl+C.
            reader, writer = socket.socketpair()
            writer.setblocking(False)
            signal.set_wakeup_fd(writer.fileno())
            self.add_reader(reader, reader.recv, _WAKEUP_BYTES)
            self._wakeup_sockets = (reader, writer)

    def time(self) -> float:
        """asyncio's own clock is too coarse for measuring a link."""
        return process_s()

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:
        previous = signal.signal(sig, lambda number, frame: self.call_soon_threadsafe(callback, *args))
        self._previous_handlers.setdefault(sig, previous)

    def remove_signal_handler(self, sig: int) -> bool:
        if sig not in self._previous_handlers:
            return False
        signal.signal(sig, self._previous_handlers.pop(sig))
        return True

    def close(self) -> None:
        for number in list(self._previous_handlers):
            self.remove_signal_handler(number)
        super().close()
        if self._wakeup_sockets:
            signal.set_wakeup_fd(-1)
        for end in self._wakeup_sockets:
            end.close()
        self._wakeup_sockets = ()
