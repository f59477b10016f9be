"""Helpers that make a small peer keep its vectors in files, and check that it does."""

from contextlib import suppress
from pathlib import Path

from tests.processes.commands import Peer, descendants

VECTORS_IN_FILES = ("--memory-gb", 0.1, "--anyway")
"""Options of a peer. They leave no memory for any vector."""


def vector_files(peer: Peer) -> set[Path]:
    """The nameless files in a running peer's state folder that have content."""
    found = set[Path]()
    for pid in (peer.pid, *descendants(peer.pid)):
        with suppress(OSError):  # the process has ended
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if fd.readlink().parent == peer.state and not fd.stat().st_nlink and fd.stat().st_blocks:
                        found.add(fd.readlink())
    return found
