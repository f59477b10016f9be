"""Creates and enters Linux network namespaces, and opens TUN devices in them.

`os.unshare` and `os.setns` move only the calling thread. Threads and processes that it starts afterwards inherit its
namespace.
"""

import fcntl
import os
import struct
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

HEADER_BYTES = 10
"""The size of the virtio header before each packet of a TUN device (linux/if_tun.h, linux/virtio_net.h).

The header says how to segment a super packet of up to 64 KB, and which checksum is missing. If it is written back
unchanged, a single read or write can carry dozens of wire-sized packets.
"""
PACKET_BYTES = HEADER_BYTES + 65_535
"""The most bytes that one read from a TUN device returns."""

TUN_DEVICE = Path("/dev/net/tun")
# Requests and flags from linux/if_tun.h.
_TUNSETIFF = 0x4004_54CA
_TUNSETOFFLOAD = 0x4004_54D0
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_IFF_VNET_HDR = 0x4000
_TUN_F_CSUM = 0x01
_TUN_F_TSO4 = 0x02


def enter_new() -> int:
    """Move this thread into a new network namespace, and return a descriptor that keeps the namespace alive.

    Raises:
        OSError: This process may not create network namespaces.
    """
    try:
        os.unshare(os.CLONE_NEWNET)
    except OSError as error:
        raise OSError(f"{error.strerror}: only root, or root of a user namespace, makes network namespaces") from None
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter(namespace: int) -> None:
    """Move this thread into the namespace that an open descriptor refers to."""
    os.setns(namespace, os.CLONE_NEWNET)


def enter_path(path: Path) -> None:
    """Move this thread into the namespace that a file refers to."""
    with path.open("rb", buffering=0) as namespace:
        enter(namespace.fileno())


def start_inside[Result](path: Path, work: Callable[[], Result]) -> Future[Result]:
    """Start `work` in a new thread inside a namespace, so that the calling thread stays in its own."""

    def enter_and_work() -> Result:
        enter_path(path)
        return work()

    executor = ThreadPoolExecutor(1)
    future = executor.submit(enter_and_work)
    executor.shutdown(wait=False)
    return future


def read_inside(path: Path, file: str) -> str:
    """Return the text of a file in /proc/thread-self/net, as it appears inside a namespace."""
    return start_inside(path, Path("/proc/thread-self/net", file).read_text).result()


def open_tun(name: str, *, super_packets: bool) -> int:
    """Create a TUN device in this thread's namespace, and return a non-blocking descriptor that keeps it alive.

    Args:
        name: The name of the new interface.
        super_packets: Whether reads may return up to 64 KB at once. Otherwise the kernel segments packets first.

    Raises:
        OSError: Permission is denied, or the device file does not exist.
    """
    descriptor = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR)  # a struct ifreq
    fcntl.ioctl(descriptor, _TUNSETIFF, request)

    offloads = (_TUN_F_CSUM | _TUN_F_TSO4) if super_packets else 0
    fcntl.ioctl(descriptor, _TUNSETOFFLOAD, offloads)
    return descriptor
