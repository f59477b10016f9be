"""Memory on Windows. Private and copy-on-write mappings count in full against the memory plus the paging file."""

import ctypes
import mmap
import os
import secrets
import sys
import tempfile
from pathlib import Path

assert sys.platform == "win32"

MEMORY_NAME = "memory, which also takes space on the disk of the folder that the variable TEMP names"


def make_shared_fd() -> int:
    """Anonymous shared memory cannot grow, so this is a file, which Windows is asked to keep in memory if it can."""
    path = Path(tempfile.gettempdir(), f"tapestry-memory-{secrets.token_hex(8)}")
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_BINARY | os.O_TEMPORARY | os.O_SHORT_LIVED)


def map_private_pages(size_bytes: int) -> mmap.mmap:
    return mmap.mmap(-1, size_bytes)


def map_copy_on_write(descriptor: int) -> mmap.mmap:
    return mmap.mmap(descriptor, 0, access=mmap.ACCESS_COPY)


def drop_private_pages(mapping: mmap.mmap, start: int, size_bytes: int) -> None:
    """Unlocking pages that are not locked reports an error, but takes them out of this process's working set."""
    first_byte = ctypes.c_char.from_buffer(mapping, start)
    ctypes.windll.kernel32.VirtualUnlock(ctypes.byref(first_byte), ctypes.c_size_t(size_bytes))


drop_shared_pages = drop_private_pages
