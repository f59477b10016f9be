"""Keeps the congestion control bbr, if the system uses it, from pausing all lanes of a round at once.

Every ten seconds bbr sends almost nothing on a connection for 0.2 seconds, to measure the round trip without a queue.
Lanes that began together pause together, and their link stands still. A restarted bbr takes the shortest round trip
that TCP has seen within five minutes, which includes the pauses between rounds. Its next pause is at least ten seconds
away. It also searches for its rate again, at up to three times the old one. Only limited lanes can do that unnoticed.
"""

import socket
from contextlib import suppress
from functools import cache

from swarm.clock import monotonic_s

_EVERY_S = 8.0
_NAME_BYTES = 16
"""Linux's TCP_CA_NAME_MAX."""


class Restarts:
    """Restarts the congestion control of one connection."""

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        self._began_s = monotonic_s()

    def restart_if_due(self) -> None:
        """Call this before a connection with a limited rate sends."""
        now_s = monotonic_s()
        if now_s - self._began_s >= _EVERY_S:
            self._began_s = now_s
            with suppress(OSError):  # the connection is gone, and the next write reports it
                if _name(self._tcp) == b"bbr" and _can_return_to_bbr():
                    _set(self._tcp, b"reno")
                    _set(self._tcp, b"bbr")


@cache
def _can_return_to_bbr() -> bool:
    """Whether this process may select bbr again: it may leave any algorithm, but select only allowed ones."""
    with socket.socket() as trial:
        try:
            _set(trial, b"reno")
            _set(trial, b"bbr")
        except OSError:
            return False
    return True


def _name(tcp: socket.socket) -> bytes:
    return tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES).rstrip(b"\0")


def _set(tcp: socket.socket, name: bytes) -> None:
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)
