"""The node's half of the control socket: takes a limited number of bytes from the trainer, and no file descriptors.

A trainer without a network could still leak data through its reports to the node. So the node accepts a few bytes for
each base that it hands out, and a few more each second. If a file descriptor arrives, the node closes it at once and
ends the connection. Nothing that belongs to the trainer may be open in the process that has the network.

The metrics process (`swarm.node.sinks`) speaks to the node through such a socket too, under the same limits.
"""

import asyncio
import os
import socket
from collections.abc import Callable

from swarm.clock import monotonic_s
from swarm.errors import ModelError

BUDGET_BYTES = 16 * 1024
"""Bytes that a trainer may send at once, and the most it can save up. Its introduction takes about a thousand."""
BUDGET_BYTES_PER_BASE = 1024
"""Bytes added with each base that the trainer gets: its report on a round takes about 200."""
BUDGET_BYTES_PER_S = 512
"""Bytes added each second: progress, sent twice a second, takes half of them."""
_MAX_DESCRIPTORS = 253
"""Most that one message can carry (the kernel's SCM_MAX_FD)."""
_READ_BYTES = 64 * 1024


class ByteBudget:
    """A token bucket of bytes."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._left = float(BUDGET_BYTES)
        self._at_s = clock()

    def grant(self, count: float) -> None:
        self._left = min(BUDGET_BYTES, self._left + count)

    def spend(self, count: int) -> bool:
        """Takes `count` bytes. Returns False, and takes nothing, if fewer are left."""
        now_s = self._clock()
        self.grant((now_s - self._at_s) * BUDGET_BYTES_PER_S)
        self._at_s = now_s
        if count > self._left:
            return False
        self._left -= count
        return True


class ControlSocket:
    """Takes over a connected stream socket; needs a running event loop."""

    def __init__(self, control: socket.socket, max_line_bytes: int, clock: Callable[[], float] = monotonic_s) -> None:
        self._socket = control
        self._socket.setblocking(False)
        self._lines = asyncio.StreamReader(limit=max_line_bytes)
        self._budget = ByteBudget(clock)
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._open = True
        self._loop.add_reader(self._socket.fileno(), self._take)

    async def readline(self) -> bytes:
        """The next line; empty once the trainer is gone.

        Raises:
            ModelError: the trainer said more than it may, or sent a descriptor.
        """
        try:
            return await self._lines.readline()
        except ValueError:
            raise ModelError("the trainer sent a message longer than any there is") from None

    def write(self, data: bytes) -> None:
        """Sends data as soon as the trainer has read earlier data. Does nothing once the trainer is gone."""
        if self._open:
            self._unsent += data
            self._give()

    def grant(self) -> None:
        """Adds the bytes for the trainer's report on a base that it was given."""
        self._budget.grant(BUDGET_BYTES_PER_BASE)

    def _give(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except ConnectionError:
            self.close()
            return
        if self._unsent:
            self._loop.add_writer(self._socket.fileno(), self._give)
        else:
            self._loop.remove_writer(self._socket.fileno())

    def _take(self) -> None:
        try:
            data, descriptors, _, _ = socket.recv_fds(self._socket, _READ_BYTES, _MAX_DESCRIPTORS)
        except BlockingIOError:
            return
        except ConnectionError:
            self.close()
            return
        for descriptor in descriptors:
            os.close(descriptor)
        if descriptors:
            self.close(ModelError(f"the trainer sent {len(descriptors)} file descriptor(s) to its node: closed unread"))
        elif not data:
            self.close()
        elif not self._budget.spend(len(data)):
            allowed = f"{BUDGET_BYTES} bytes at once, {BUDGET_BYTES_PER_BASE} a round and {BUDGET_BYTES_PER_S} a second"
            self.close(ModelError(f"the trainer says more to its node than its reports need ({allowed})"))
        else:
            self._lines.feed_data(data)

    def close(self, error: ModelError | None = None) -> None:
        """Ends the connection. With an error, `readline` raises it."""
        if not self._open:
            return
        self._open = False
        self._loop.remove_reader(self._socket.fileno())
        self._loop.remove_writer(self._socket.fileno())
        self._socket.close()
        if error is None:
            self._lines.feed_eof()
        else:
            self._lines.set_exception(error)
