"""Finds and locks state folders. A run that was joined by an invite has a folder that is named after its id."""

from pathlib import Path

from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.errors import StateError
from swarm.node.lifecycle.paths import RUN_CHARACTERS, RUN_PREFIX, default_state
from swarm.node.lifecycle.paths import state_folder_for as state_folder_for
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.disk import replace_file

INVITED_TO_NAME = "invited-to"
"""The file in a member's state folder with the hash of the invitation that the folder belongs to."""
_SHARED_FOLDER = "bootstrap"
"""The one folder that version 0.1 used for the bootstrap nodes of all runs."""
_SHARED_UNTIL_FILE = "shared-until"
"""This file holds a time in Unix seconds. A run whose charter is younger never had its node in the shared folder."""


def default_folders() -> list[Path]:
    """Return the state folders of all peers that were started without `--state`."""
    pattern = RUN_PREFIX + "[0-9a-f]" * RUN_CHARACTERS  # This leaves out other files beside them.
    candidates = (default_state(), *default_state().parent.glob(pattern))
    return sorted(folder for folder in candidates if folder.is_dir())


def lock(state: Path) -> StateLock:
    """Lock the folder for as long as this machine takes part.

    Raises:
        StateError: Another peer holds the lock, or the folder cannot be written.
    """
    try:
        return StateLock(state)
    except StateError as error:
        if isinstance(error.__context__, BlockingIOError):
            raise StateError(
                f"this machine takes part in this run already ({state}): Ctrl+C in its terminal ends that, or "
                "`tapestry service remove`. If machines share that folder, give each peer its own --state"
            ) from None
        raise


def is_in_use(state: Path) -> bool:
    """Return whether a peer is running with this folder."""
    try:
        with StateLock(state):
            return False
    except StateError:
        return True


def bootstrap_folder(charter: Charter) -> Path:
    """Return the state folder of this run's bootstrap node, which may not exist yet.

    Version 0.1 had one folder for all runs. Runs that may have begun there stay there, and keep their addresses.

    Raises:
        StateError: The shared folder cannot be written.
    """
    shared = default_state().with_name(_SHARED_FOLDER)
    if (shared / "identity.key").exists() and charter.run.created <= _shared_until(shared):
        return shared
    return shared.with_name(f"{_SHARED_FOLDER}-{run_id(charter)[:RUN_CHARACTERS]}")


def _shared_until(shared: Path) -> int:
    """Return when version 0.1 last wrote to the shared folder. This is saved, since later versions write there too."""
    file = shared / _SHARED_UNTIL_FILE
    if file.exists():
        return int(file.read_text(encoding="utf-8"))
    last_write_s = int(max(path.stat().st_mtime for path in shared.iterdir()))
    replace_file(file, [f"{last_write_s}\n".encode()])
    return last_write_s
