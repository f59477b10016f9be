"""Reads the resources that a process group uses on Linux: CPU time, memory, and bytes sent over TCP.

Each worker of a benchmark leads its own process group, which therefore contains everything that it started, such as
libp2p daemons, even if their parent has ended. Children that left the group for a session of their own, as our daemon
does, are found through their parent. Reading the figures does not slow the observed processes.
"""

import os
import signal
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

_PROC = Path("/proc")
_KIB = 1024
_GONE = (FileNotFoundError, ProcessLookupError, psutil.NoSuchProcess)

# Netlink socket diagnostics: linux/sock_diag.h, linux/inet_diag.h, struct tcp_info of linux/tcp.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST_DUMP = 0x1 | 0x300
_ERROR = 2
_DONE = 3
_INET_DIAG_INFO = 2
_ALL_STATES = 0xFFFF_FFFF
_HEADER_BYTES = 16
_DIAG_BYTES = 72
_ATTRIBUTE_HEADER_BYTES = 4
_INODE_OFFSET = _HEADER_BYTES + 68
_BYTES_SENT_OFFSET = 200
_RECEIVE_BYTES = 1 << 18


def members(group: int) -> tuple[int, ...]:
    """Return the ids of the processes in a group, and of all their descendants."""
    pids: set[int] = set()
    for pid in psutil.pids():
        with suppress(*_GONE):
            if pid not in pids and os.getpgid(pid) == group:
                descendants = psutil.Process(pid).children(recursive=True)
                pids.add(pid)
                pids.update(child.pid for child in descendants)
    return tuple(sorted(pids))


def cpu_s(pids: Sequence[int]) -> float:
    """Return the user and system seconds used so far by these processes, and by their children that have ended."""
    total_s = 0.0
    for pid in pids:
        with suppress(*_GONE):
            times = psutil.Process(pid).cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def memory_bytes(pids: Sequence[int]) -> int:
    """Return the private memory of all these processes, plus the shared memory of the one that maps the most.

    Adding up resident sizes would count a shared tensor once for each process that touched it. Mapped files, such as
    libraries, are left out. This reads /proc itself, because psutil cannot tell them from shared memory.
    """
    private_bytes = 0
    shared_bytes = 0
    for pid in pids:
        with suppress(*_GONE):
            status_lines = (_PROC / str(pid) / "status").read_text(encoding="utf-8").splitlines()
            fields = dict(line.split(":", 1) for line in status_lines if ":" in line)
            if "RssAnon" in fields:  # a process that has just ended has no memory lines
                private_bytes += int(fields["RssAnon"].split()[0]) * _KIB
                shared_bytes = max(shared_bytes, int(fields["RssShmem"].split()[0]) * _KIB)
    return private_bytes + shared_bytes


def kill(group: int) -> None:
    """Kill every process of the group at once."""
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def tcp_bytes_sent() -> dict[int, int]:
    """Return the bytes that each TCP socket of this network namespace has sent, with retransmissions, by inode."""
    bytes_by_inode: dict[int, int] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        bytes_by_inode.update(_tcp_sockets(family))
    return bytes_by_inode


def socket_inodes(pids: Sequence[int]) -> frozenset[int]:
    """Return the inodes of all sockets that these processes have open."""
    inodes: set[int] = set()
    for pid in pids:
        with suppress(*_GONE):
            for descriptor in (_PROC / str(pid) / "fd").iterdir():
                with suppress(*_GONE):
                    # The link of a socket reads "socket:[INODE]".
                    kind, _, number = str(descriptor.readlink()).partition(":[")
                    if kind == "socket":
                        inodes.add(int(number.rstrip("]")))
    return frozenset(inodes)


def _tcp_sockets(family: int) -> Iterator[tuple[int, int]]:
    """Ask the kernel over netlink for all TCP sockets of an address family, and yield each inode and its bytes sent."""
    # This is an inet_diag_req_v2: the family, the protocol, the attributes to include, the states and a socket's id.
    wanted_attributes = 1 << (_INET_DIAG_INFO - 1)
    any_socket_id = bytes(48)
    request = struct.pack("=BBBxI", family, socket.IPPROTO_TCP, wanted_attributes, _ALL_STATES) + any_socket_id
    # An nlmsghdr precedes it: the length, the type, the flags, a sequence number and the sender's port.
    header = struct.pack("=IHHII", _HEADER_BYTES + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP, 1, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.send(header + request)
        while True:
            data = netlink.recv(_RECEIVE_BYTES)
            offset = 0
            while offset < len(data):
                length, kind = struct.unpack_from("=IH", data, offset)
                if kind == _DONE:
                    return
                if kind == _ERROR:
                    code = -struct.unpack_from("=i", data, offset + _HEADER_BYTES)[0]
                    raise OSError(code, os.strerror(code))
                inode = struct.unpack_from("=I", data, offset + _INODE_OFFSET)[0]
                yield inode, _bytes_sent(data[offset : offset + length])
                offset += _aligned(length)


def _bytes_sent(message: bytes) -> int:
    """Read `tcpi_bytes_sent` from one socket's message. It is 0 if the message has no `tcp_info` attribute."""
    offset = _HEADER_BYTES + _DIAG_BYTES
    while offset < len(message):
        length, kind = struct.unpack_from("=HH", message, offset)
        if kind == _INET_DIAG_INFO:
            return struct.unpack_from("=Q", message, offset + _ATTRIBUTE_HEADER_BYTES + _BYTES_SENT_OFFSET)[0]
        offset += _aligned(length)
    return 0


def _aligned(length: int) -> int:
    """Round a length up to netlink's alignment of four bytes."""
    return (length + 3) // 4 * 4
