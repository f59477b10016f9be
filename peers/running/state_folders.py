"""Finds and locks state folders. A run that was joined by an invite has a folder that is named after its id."""

from pathlib import Path

from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.errors import StateError
from swarm.node.lifecycle.paths import RUN_CHARACTERS, RUN_PREFIX, default_state
from swarm.node.lifecycle.paths import place_of as place_of
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.disk import replace_file

_SHARED = "bootstrap"
_SHARED_UNTIL = "shared-until"
"""Unix seconds. A run whose charter is younger never had its node in the shared folder."""


def default_folders() -> list[Path]:
    """The state folders of all peers that were started without `--state`."""
    named = f"{RUN_PREFIX}{'[0-9a-f]' * RUN_CHARACTERS}"  # leaves out other files beside them
    return sorted(folder for folder in (default_state(), *default_state().parent.glob(named)) if folder.is_dir())


def lock(state: Path) -> StateLock:
    """Locks the folder as long as this machine takes part.

    Raises:
        StateError: another peer holds the lock, or the disk refuses.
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
    """Whether a peer runs with this folder."""
    try:
        with StateLock(state):
            return False
    except StateError:
        return True


def bootstrap_folder(charter: Charter) -> Path:
    """The folder of this run's bootstrap node, which may not exist yet. Raises StateError when the disk refuses.

    Version 0.1 had one folder for all runs. Runs that may have begun there stay there, and keep their addresses.
    """
    shared = default_state().with_name(_SHARED)
    if (shared / "identity.key").exists() and charter.run.created <= _shared_until(shared):
        return shared
    return shared.with_name(f"{_SHARED}-{run_id(charter)[:RUN_CHARACTERS]}")


def _shared_until(shared: Path) -> int:
    """The last time that a version with the shared folder wrote there; kept, since later versions write there too."""
    kept = shared / _SHARED_UNTIL
    if kept.exists():
        return int(kept.read_text())
    last_s = int(max(path.stat().st_mtime for path in shared.iterdir()))
    replace_file(kept, [f"{last_s}\n".encode()])
    return last_s
