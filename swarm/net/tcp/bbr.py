"""Selects and restarts BBR, a TCP congestion control algorithm that tolerates packet loss.

Both are done for *lanes*, the direct connections on which a round sends its bulk data to many peers at once.
"""

import socket
from contextlib import suppress
from functools import cache

from swarm.clock import monotonic_s
from swarm.platform.sockets import congestion_control, set_congestion_control

_RESTART_EVERY_S = 8.0


class BbrRestarter:
    """Periodically restarts BBR on one connection, so that BBR does not stall all lanes of a round at the same time.

    Every ten seconds, BBR sends almost nothing for 0.2 seconds, to measure the round trip without a queue. Lanes that
    began together do this together, and their link stands idle. A restarted BBR instead adopts the shortest round trip
    that TCP has seen within five minutes, which covers the pauses between rounds, so its next measurement is again ten
    seconds away.

    A restart also makes BBR probe for its rate again, at up to three times the previous one. This is harmless only for
    lanes with a rate limit, so only those are restarted.
    """

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        self._began_s = monotonic_s()

    def restart_if_due(self) -> None:
        """Restart BBR if it is time to. Call this before each write to a connection with a rate limit."""
        now_s = monotonic_s()
        if now_s - self._began_s >= _RESTART_EVERY_S:
            self._began_s = now_s
            with suppress(OSError):  # The connection is gone, which the next write will report.
                if congestion_control(self._tcp) == b"bbr" and _can_return_to_bbr():
                    _restart_bbr(self._tcp)


def select_bbr(tcp: socket.socket) -> bool:
    """Try to switch a connection to BBR, which tolerates packet loss, and return whether it now uses BBR.

    Many kernels allow this only for root.
    """
    with suppress(OSError):
        if not congestion_control(tcp).startswith(b"bbr"):
            set_congestion_control(tcp, b"bbr")
        return True
    return False


@cache
def _can_return_to_bbr() -> bool:
    """Return whether this process may select BBR. A process may leave any algorithm, but select only allowed ones."""
    with socket.socket() as trial:
        try:
            _restart_bbr(trial)
        except OSError:
            return False
    return True


def _restart_bbr(tcp: socket.socket) -> None:
    for name in (b"reno", b"bbr"):
        set_congestion_control(tcp, name)
