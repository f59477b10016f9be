"""Memory on Linux and macOS."""

import mmap
import sys
from contextlib import suppress

from swarm.platform.files import nameless_file
from swarm.platform.libc import LIBC, check_result

assert sys.platform != "win32"

MEMORY_NAME = "memory"
"""What an error message calls the place of private and shared pages."""
_MFD_CLOEXEC = 1
_NO_RESERVE = mmap.MAP_NORESERVE if sys.platform == "linux" else 0


def make_shared_fd() -> int:
    """Return a file descriptor of anonymous memory, which leaves nothing behind when a process is killed."""
    if sys.platform == "linux":
        # Pythons that are built for an old C library, such as conda-forge's, have no `os.memfd_create`.
        return check_result(LIBC.memfd_create(b"tapestry", _MFD_CLOEXEC), "memfd_create")
    return nameless_file(None)


def map_private_pages(size_bytes: int) -> mmap.mmap:
    """Map zeros that only this process sees. A page takes memory once it is written."""
    # Python maps shared memory by default, which has no huge pages on most systems.
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # the kernel may have no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def map_copy_on_write(descriptor: int) -> mmap.mmap:
    """Map a whole file in such a way that writes do not reach it. On Linux, it may be larger than the memory."""
    return mmap.mmap(descriptor, 0, flags=mmap.MAP_PRIVATE | _NO_RESERVE)


def drop_private_pages(mapping: mmap.mmap, start: int, size_bytes: int) -> None:
    """Let the system reclaim pages of a private or copy-on-write mapping. What was written to them may be lost."""
    mapping.madvise(mmap.MADV_DONTNEED, start, size_bytes)


def drop_shared_pages(mapping: mmap.mmap, start: int, size_bytes: int) -> None:
    """Let the system reclaim pages of shared memory or of a mapped file. Their content may be lost for everyone."""
    if hasattr(mmap, "MADV_REMOVE"):
        mapping.madvise(mmap.MADV_REMOVE, start, size_bytes)
