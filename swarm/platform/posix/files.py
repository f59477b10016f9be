"""Files on Linux and macOS."""

import fcntl
import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path

from swarm.text.escaping import shell_word

assert sys.platform != "win32"

NO_FOLLOW = os.O_NOFOLLOW
"""A flag for `open_descriptor` that makes it refuse a symbolic link."""
NO_WAIT = os.O_NONBLOCK
"""A flag for `open_descriptor` that keeps it from waiting for the other end of a named pipe."""
_FICLONE = 0x40049409
_STAT_BLOCK_BYTES = 512


def open_descriptor(path: Path | str | bytes, flags: int, mode: int = 0o666) -> int:
    """Like `os.open`, but never translate bytes. With the mode 0o600, other users cannot open a new file."""
    return os.open(path, flags, mode)


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """Read up to `size_bytes` at an offset, which gives nothing beyond the end. Threads may share the descriptor."""
    return os.pread(descriptor, size_bytes, offset)


def read_into_at(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Like `read_at`, but read into a buffer, and return the number of bytes."""
    return os.preadv(descriptor, [buffer], offset)


def write_at(descriptor: int, data: memoryview, offset: int) -> int:
    """Write some or all of `data` at an offset, and return the number of bytes."""
    return os.pwrite(descriptor, data, offset)


def resize_file(descriptor: int, size_bytes: int) -> None:
    """Cut a file, or extend it with zeros without writing them."""
    os.ftruncate(descriptor, size_bytes)


def reserve_space(descriptor: int, size_bytes: int) -> None:
    """Allocate disk space for the first bytes of a file, so that writing them cannot fail. macOS reserves nothing."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size_bytes)


def allocated_bytes(path: Path) -> int:
    """Return the disk space that a file takes, which is less than its length if it has holes."""
    return _STAT_BLOCK_BYTES * path.stat().st_blocks


def clone_content(source: int, target: int) -> None:
    """Make one open file share another's blocks by copy-on-write. Few file systems can, and the others raise."""
    fcntl.ioctl(target, _FICLONE, source)


def start_writeback(descriptor: int) -> None:
    """Hint that a file will be synced soon, so that the system may start writing it to the disk."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def set_direct_io(descriptor: int, *, is_direct: bool) -> bool:
    """Make writes bypass the page cache, or use it again. Return whether they now bypass it, which needs Linux.

    The address, size and offset of a direct write must be multiples of the disk's block size.
    """
    direct_flag = getattr(os, "O_DIRECT", 0)
    other_flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & ~direct_flag
    if is_direct and direct_flag:
        with suppress(OSError):  # some file systems have no direct I/O
            fcntl.fcntl(descriptor, fcntl.F_SETFL, other_flags | direct_flag)
            return True
    fcntl.fcntl(descriptor, fcntl.F_SETFL, other_flags)
    return False


def sync_path(path: Path) -> None:
    """Sync one file, or the entries of one folder."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rename_path(source: Path, target: Path) -> None:
    """Rename a file or a folder. A file atomically replaces another, and a folder replaces only an empty one."""
    source.rename(target)


def remove_file(path: Path, *, missing_ok: bool = False) -> None:
    """Remove a file or a link."""
    path.unlink(missing_ok=missing_ok)


def prune_file(path: Path) -> None:
    """Remove an outdated file, if it exists. On Windows one that is in use stays, so callers must try again later."""
    path.unlink(missing_ok=True)


def remove_tree(folder: Path, *, ignore_errors: bool = False) -> None:
    """Remove a folder with everything in it."""
    shutil.rmtree(folder, ignore_errors=ignore_errors)


def user_id() -> str:
    """Return the system's identifier of this process's user, which may be part of a file's name."""
    return str(os.getuid())


def is_owned_by_user(path: Path) -> bool:
    """Return whether a file or folder belongs to this process's user."""
    return path.stat().st_uid == os.getuid()


def is_owner_only(path: Path) -> bool:
    """Return whether only a file's owner and the machine's administrators have access to it."""
    return not path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def owner_only_command(path: Path) -> str:
    """Return the command with which a user takes everyone else's access to a file away."""
    return f"chmod 600 {shell_word(path)}"


def let_others_read(descriptor: int) -> None:
    """Make a file that was created as a temporary one readable for everyone who can read its folder."""
    os.fchmod(descriptor, 0o644)
