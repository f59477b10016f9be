"""Implements the node's end of the control socket, which limits how much the trainer can send.

A trainer without a network could still leak data through its reports to the node. So the node accepts only a few bytes
for each base that it hands out, and a few more each second. It accepts no file descriptors at all, because nothing that
belongs to the trainer may be open in the process that has the network.

The metrics process (`swarm.node.sinks`) also talks to the node through such a socket, under the same limits.
"""

import asyncio
import os
import socket
from collections.abc import Callable

from swarm.clock import monotonic_s
from swarm.errors import ModelError
from swarm.platform.sockets import receive_with_descriptors

BUDGET_BYTES = 16 * 1024
"""The most that a trainer may send at once, and the most that it can accumulate. Its first messages take about 1 kB."""
BUDGET_BYTES_PER_BASE = 1024
"""What is added for each base that the trainer gets. Its report on a round takes about 200 bytes."""
BUDGET_BYTES_PER_S = 512
"""What is added each second. Progress reports, which are sent twice a second, take half of it."""
_READ_BYTES = 64 * 1024


class ByteBudget:
    """A token bucket for the bytes that the trainer may send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._left_bytes = float(BUDGET_BYTES)
        self._refilled_s = clock()

    def grant(self, size_bytes: float) -> None:
        """Add bytes to the bucket, up to its capacity."""
        self._left_bytes = min(BUDGET_BYTES, self._left_bytes + size_bytes)

    def spend(self, size_bytes: int) -> bool:
        """Take bytes from the bucket. If too few are left, take nothing and return False."""
        now_s = self._clock()
        self.grant((now_s - self._refilled_s) * BUDGET_BYTES_PER_S)
        self._refilled_s = now_s
        if size_bytes > self._left_bytes:
            return False
        self._left_bytes -= size_bytes
        return True


class ControlSocket:
    """A connected stream socket from which lines are read under a budget. It needs a running event loop."""

    def __init__(self, control: socket.socket, max_line_bytes: int, clock: Callable[[], float] = monotonic_s) -> None:
        self._socket = control
        self._socket.setblocking(False)
        self._lines = asyncio.StreamReader(limit=max_line_bytes)
        self._budget = ByteBudget(clock)
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._is_open = True
        self._loop.add_reader(self._socket.fileno(), self._on_readable)

    async def readline(self) -> bytes:
        """Return the next line, or empty bytes once the trainer is gone.

        Raises:
            ModelError: The trainer has sent more than it may, or a file descriptor.
        """
        try:
            return await self._lines.readline()
        except ValueError:
            raise ModelError("the trainer sent a message that is too long") from None

    def write(self, data: bytes) -> None:
        """Queue data for the trainer without blocking. Once the trainer is gone, this does nothing."""
        if self._is_open:
            self._unsent += data
            self._flush()

    def grant(self, size_bytes: int = BUDGET_BYTES_PER_BASE) -> None:
        """Allow the bytes for the trainer's report on a base that it has been given."""
        self._budget.grant(size_bytes)

    def _flush(self) -> None:
        """Send as much as the socket takes, and arrange to be called again if anything is left."""
        try:
            sent_bytes = self._socket.send(self._unsent)
            del self._unsent[:sent_bytes]
        except BlockingIOError:
            pass
        except ConnectionError:
            self.close()
            return

        if self._unsent:
            self._loop.add_writer(self._socket.fileno(), self._flush)
        else:
            self._loop.remove_writer(self._socket.fileno())

    def _on_readable(self) -> None:
        try:
            data, descriptors = receive_with_descriptors(self._socket, _READ_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            self.close()
            return

        # Any descriptor could give this process access to the data, so it is closed before anything else happens.
        for descriptor in descriptors:
            os.close(descriptor)
        if descriptors:
            self.close(ModelError(f"the trainer sent {len(descriptors)} file descriptor(s) to its node: closed unread"))
        elif not data:
            self.close()
        elif not self._budget.spend(len(data)):
            allowed = f"{BUDGET_BYTES} bytes at once, {BUDGET_BYTES_PER_BASE} a round and {BUDGET_BYTES_PER_S} a second"
            self.close(ModelError(f"the trainer sends more to its node than its reports need ({allowed})"))
        else:
            self._lines.feed_data(data)

    def close(self, error: ModelError | None = None) -> None:
        """End the connection. If an error is given, `readline` raises it."""
        if not self._is_open:
            return
        self._is_open = False
        self._loop.remove_reader(self._socket.fileno())
        self._loop.remove_writer(self._socket.fileno())
        self._socket.close()
        if error is None:
            self._lines.feed_eof()
        else:
            self._lines.set_exception(error)
