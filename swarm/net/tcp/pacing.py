"""Controls the pace at which one TCP connection sends and receives. `Pipe` (`pipe.py`) uses both classes.

`SendLimits` sets the kernel's limits on sending, with which a round lets its many connections finish at the same time.
`ReadPauser` reads a slow link in batches of packets, instead of waking the process for each one.
"""

import asyncio
import socket
import sys

from swarm.clock import monotonic_s
from swarm.net.tcp.bbr import BbrRestarter

HAS_SEND_LIMITS = sys.platform == "linux"
# Linux's numbers for two socket options that not every Python has names for.
_TCP_NOTSENT_LOWAT = 25
_SO_MAX_PACING_RATE = 47
_UNLIMITED_BYTES_PER_S = 2**31 - 1

_BATCH_BYTES = 32 * 1024
"""A pause lasts until about this much has arrived, which fits into any receive window. A pause that filled the window
would slow a fast link down, which would then seem to need pauses."""
_MIN_PAUSE_S = 0.008
_MAX_PAUSE_S = 0.035
"""This stays below the 40 ms after which the kernel acknowledges on its own timer."""


class SendLimits:
    """The kernel's limits on one connection's sending rate and queue. Use it only if `HAS_SEND_LIMITS`."""

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        # The current values are remembered, so that setting one again costs no system call.
        self._bytes_per_s = _UNLIMITED_BYTES_PER_S
        self._unsent_bytes = 0
        self._bbr_restarter = BbrRestarter(tcp)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the sending rate, or lift the limit with None."""
        limit = _UNLIMITED_BYTES_PER_S if bytes_per_s is None else min(bytes_per_s, _UNLIMITED_BYTES_PER_S)
        if limit != self._bytes_per_s:
            self._tcp.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, limit)
            self._bytes_per_s = limit

    def allow_unsent(self, size_bytes: int) -> None:
        """Set how many unsent bytes the kernel may queue."""
        if size_bytes != self._unsent_bytes:
            self._tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)
            self._unsent_bytes = size_bytes

    def before_write(self) -> None:
        """Restart the connection's congestion control if that is due, which is harmless only under a rate limit."""
        if self._bytes_per_s != _UNLIMITED_BYTES_PER_S:
            self._bbr_restarter.restart_if_due()


class ReadPauser:
    """Measures how fast the bytes of a long read arrive, and pauses the transport between packets if that is slow.

    Without pauses, acknowledgements take 2 % of a link that is busy in both directions, and waking this process for
    every packet costs even more. SO_RCVLOWAT would also batch packets, but makes the kernel acknowledge every second
    one.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self.seconds_per_byte = 0.0
        """The pace at which the latest long read has arrived."""
        self._first_arrival_s = 0.0
        self._arrived_bytes = 0
        self._resume_timer: asyncio.TimerHandle | None = None

    @property
    def is_link_fast(self) -> bool:
        """Whether a batch arrives too quickly for a pause to be worthwhile."""
        return _BATCH_BYTES * self.seconds_per_byte < _MIN_PAUSE_S

    def begin_read(self) -> None:
        self._arrived_bytes = 0

    def note_arrival(self, size_bytes: int, missing_bytes: int) -> None:
        """Note that some bytes have arrived, and pause if the next batch of the `missing_bytes` will take a while."""
        now_s = monotonic_s()
        if self._arrived_bytes == 0:
            self._first_arrival_s = now_s
        self._arrived_bytes += size_bytes
        if now_s > self._first_arrival_s:
            self.seconds_per_byte = (now_s - self._first_arrival_s) / self._arrived_bytes

        pause_s = min(_MAX_PAUSE_S, min(_BATCH_BYTES, missing_bytes) * self.seconds_per_byte)
        if pause_s >= _MIN_PAUSE_S:
            self._transport.pause_reading()
            self._resume_timer = asyncio.get_running_loop().call_later(pause_s, self._resume)

    def end_read(self) -> None:
        """Stop the timer of a pause, which is still running if the read was cancelled."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
            self._resume_timer = None

    def _resume(self) -> None:
        self._resume_timer = None
        if not self._transport.is_closing():
            self._transport.resume_reading()
