"""Helpers that make a small peer keep its vectors in files, and check that it does."""

from contextlib import suppress
from pathlib import Path

from tests.processes.commands import Peer, descendants

VECTORS_IN_FILES = ("--memory-gb", 0.1, "--anyway")
"""Options that leave a peer no memory for any vector, so that it keeps them all in files."""


def vector_files(peer: Peer) -> set[Path]:
    """Return the files in which a running peer keeps vectors: those in its state folder that are open but unlinked."""
    files = set[Path]()
    for pid in (peer.pid, *descendants(peer.pid)):
        with suppress(OSError):  # the process has ended
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):  # the file has been closed
                    if fd.readlink().parent == peer.state and _is_unlinked_with_content(fd):
                        files.add(fd.readlink())
    return files


def _is_unlinked_with_content(fd: Path) -> bool:
    status = fd.stat()
    return status.st_nlink == 0 and status.st_blocks > 0
