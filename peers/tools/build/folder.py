"""Makes a build's folder in a safe place, and lets one command at a time work in it."""

import fcntl
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from swarm.errors import StateError, UsageError
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import disk_errors

_OWNER_ONLY = 0o700


def make_folder(build: Path, data: Path) -> None:
    """Makes an empty build folder, for its owner only.

    Args:
        data: the folder that the build trains on.

    Raises:
        UsageError: `build` already exists, or its parent folder does not.
        StateError: `build` would lie among the data, or in a peer's state folder, which the process with the network
            can open; or the disk refuses.
    """
    place = build.absolute()
    if not place.parent.is_dir():
        raise UsageError(f"folder {place.parent} does not exist")
    if build.exists():
        raise UsageError(f"{build} exists already and is not overwritten")
    for folder in place.resolve().parents:
        if (folder / LEDGER_NAME).is_file():
            raise StateError(f"{folder} is a peer's state folder, which its network process can open: build elsewhere")
        if folder == data.resolve():
            raise StateError(f"{folder} is the data folder, of which every file needs a label: build elsewhere")
    with disk_errors(build):
        build.mkdir(mode=_OWNER_ONLY)


@contextmanager
def alone(build: Path) -> Generator[None]:
    """Locks the build, so that no other command changes it. Raises UsageError or StateError."""
    if not build.is_dir():
        raise UsageError(f"build folder {build} does not exist")
    with disk_errors(build):
        descriptor = os.open(build, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise StateError(f"another command is at work on {build}") from None
    finally:
        os.close(descriptor)
