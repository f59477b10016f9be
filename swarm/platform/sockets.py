"""Polls sockets and pipes outside the event loop, and sets the TCP options that not every system has."""

import errno
import socket
import sys

if sys.platform == "win32":
    from swarm.platform.windows import sockets as _system
else:
    from swarm.platform.posix import sockets as _system

SocketTransfer = _system.SocketTransfer
writable_sockets = _system.writable_sockets
wait_for_pipe = _system.wait_for_pipe
receive_with_descriptors = _system.receive_with_descriptors

_ALGORITHM_NAME_BYTES = 16
"""The longest name of a congestion control algorithm (Linux's TCP_CA_NAME_MAX)."""


def congestion_control(tcp: socket.socket) -> bytes:
    """Return the name of a connection's congestion control algorithm. Only Linux has this option."""
    return tcp.getsockopt(socket.IPPROTO_TCP, _option("TCP_CONGESTION"), _ALGORITHM_NAME_BYTES).rstrip(b"\0")


def set_congestion_control(tcp: socket.socket, name: bytes) -> None:
    """Switch a connection to another congestion control algorithm. Only Linux has this option."""
    tcp.setsockopt(socket.IPPROTO_TCP, _option("TCP_CONGESTION"), name)


def read_tcp_info(tcp: socket.socket, size_bytes: int) -> bytes:
    """Return the first bytes of a connection's struct tcp_info. Only Linux has this option."""
    return tcp.getsockopt(socket.IPPROTO_TCP, _option("TCP_INFO"), size_bytes)


def drop_when_stalled(tcp: socket.socket, limit_ms: int) -> None:
    """Have a connection closed once its data has been unacknowledged for this long, where the system supports that."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        tcp.setsockopt(socket.IPPROTO_TCP, _option("TCP_USER_TIMEOUT"), limit_ms)


def _option(name: str) -> int:
    if not hasattr(socket, name):
        raise OSError(errno.ENOPROTOOPT, f"this system has no {name}")
    return getattr(socket, name)
