"""Network namespaces and TUN devices, by system calls: Python 3.11 has neither `os.unshare` nor `os.setns`.

Both act on the calling thread only. Threads and processes that it starts later begin in the same namespace.
"""

import fcntl
import os
import struct
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from swarm.sandbox.kernel import LIBC, check_result

_Found = TypeVar("_Found")
_CLONE_NEWNET = 0x4000_0000
HEADER_BYTES = 10
"""The kernel's virtio header before each packet of a TUN device (linux/if_tun.h, linux/virtio_net.h). It says how to
cut a super packet of up to 64 KB, and which checksum is missing. Written back unchanged, it lets one read or write
carry dozens of packets of the wire's size."""
PACKET_BYTES = HEADER_BYTES + 65_535
"""Largest read."""

TUN_DEVICE = Path("/dev/net/tun")
_TUNSETIFF = 0x4004_54CA
_TUNSETOFFLOAD = 0x4004_54D0
_IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
_CHECKSUM, _TSO4 = 0x01, 0x02


def enter_new() -> int:
    """Moves this thread into a new network namespace and returns a descriptor that keeps it alive.

    Raises:
        OSError: without the right to make one.
    """
    try:
        check_result(LIBC.unshare(_CLONE_NEWNET), "unshare")
    except OSError as error:
        raise OSError(f"{error.strerror}: only root, or root of a user namespace, makes network namespaces") from None
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter(namespace: int) -> None:
    """Moves this thread into the namespace behind an open descriptor."""
    check_result(LIBC.setns(namespace, _CLONE_NEWNET), "setns")


def enter_path(path: Path) -> None:
    """Moves this thread into the namespace that a file stands for."""
    with path.open("rb", buffering=0) as namespace:
        enter(namespace.fileno())


def start_inside(path: Path, work: Callable[[], _Found]) -> Future[_Found]:
    """Starts `work` in a thread that enters the namespace and ends there, so that the caller stays in its own."""

    def entered() -> _Found:
        enter_path(path)
        return work()

    thread = ThreadPoolExecutor(1)
    found = thread.submit(entered)
    thread.shutdown(wait=False)
    return found


def read_inside(path: Path, file: str) -> str:
    """The text of `file` in /proc/thread-self/net, read inside the namespace."""
    return start_inside(path, Path("/proc/thread-self/net", file).read_text).result()


def open_tun(name: str, *, super_packets: bool) -> int:
    """Makes a TUN device in this thread's network namespace; returns a non-blocking descriptor that keeps it.

    Without `super_packets` the kernel cuts them up before they are read.

    Raises:
        OSError: no right to, or no such device file.
    """
    descriptor = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR)
    fcntl.ioctl(descriptor, _TUNSETIFF, request)
    fcntl.ioctl(descriptor, _TUNSETOFFLOAD, _CHECKSUM | _TSO4 if super_packets else 0)
    return descriptor
