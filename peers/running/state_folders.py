"""Finds and locks state folders. A run that was joined by an invite has a folder that is named after its id."""

from pathlib import Path

from swarm.errors import StateError
from swarm.node.lifecycle.paths import default_state
from swarm.node.lifecycle.state_lock import StateLock

_PREFIX = "run-"
_RUN_CHARACTERS = 16


def place_of(run_id: str) -> Path:
    """The state folder for this run. It may not exist yet."""
    return default_state().with_name(f"{_PREFIX}{run_id[:_RUN_CHARACTERS]}")


def places() -> list[Path]:
    """The state folders of all peers that were started without `--state`."""
    named = f"{_PREFIX}{'[0-9a-f]' * _RUN_CHARACTERS}"  # leaves out other files beside them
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
                f"this machine takes part in this run already ({state}): Ctrl+C in its terminal ends that. If "
                "machines share that folder, give each peer its own --state"
            ) from None
        raise


def is_held(state: Path) -> bool:
    """Whether a peer runs with this folder."""
    try:
        with StateLock(state):
            return False
    except StateError:
        return True
