"""The default location of a peer's state folder, and the names of the files in it and beside a charter."""

import os
from pathlib import Path

from swarm.errors import UsageError

# Files in the state folder.
CHARTER_NAME = "charter.toml"
"""The run's charter, once the peer has fetched it."""
INVITE_NAME = "invite"
"""The invite that `tapestry bootstrap` printed or `tapestry join` was given, which `tapestry page` shows."""
LOCAL_WEIGHTS_NAME = "brought.safetensors"
"""Initial weights that the user brought along on this machine, until the node has checked and stored them."""
IDENTITY_NAME = "identity.key"
"""The key of a peer that was started without a key file."""
CORPORA_NAME = "corpora"
"""The folder for as much of the run's corpora as there is space for."""
DEFAULT_DISK_GB = 10.0
"""The default space for those corpora."""

# Files that `tapestry found` writes beside the charter.
BOOTSTRAP_KEY_NAME = "bootstrap.key"
"""The bootstrap node's key."""
OPENING_KEY_NAME = "opening.key"
"""The founder's key with which a bootstrap node appoints the peer that leads round 1 (`bootstrap/opening.py`)."""
BOOTSTRAP_PASSPORT_NAME = "bootstrap.passport"
"""The passport with which the bootstrap node acts as an auxiliary peer."""
INVITE_SECRET_NAME = "invite.secret"
"""The secret whose holders the server admits. Only `swarm.start` writes it."""

BOOTSTRAP_ADDRESS = "/ip4/0.0.0.0/tcp/31337"
"""The address at which a bootstrap node listens by default."""

# A state folder that belongs to one run is named by this prefix and this many characters of the run's id.
RUN_PREFIX = "run-"
RUN_CHARACTERS = 16


def founder_key_path(run_folder: Path) -> Path:
    """Return the usual place of a founder's key, which is beside the run's folder, since that goes to servers."""
    return run_folder.with_name(f"{run_folder.name}-founder.key")


def state_folder_for(run_id: str) -> Path:
    """Return the state folder for a run that is joined by an invite, which is beside `default_state()`."""
    return default_state().with_name(f"{RUN_PREFIX}{run_id[:RUN_CHARACTERS]}")


def default_state() -> Path:
    """Return the state folder of a peer that is given none. Raises `UsageError` if there is no place for it."""
    home = state_home()
    if home is None:
        raise UsageError("this user has no home folder: say with --state where to keep things")
    return home / "default"


def state_home() -> Path | None:
    """Return `$XDG_STATE_HOME/tapestry`, where the variable defaults to `~/.local/state`, or None without either."""
    # platformdirs would ignore a relative XDG_STATE_HOME or HOME, under which peers have already stored keys and votes.
    chosen = os.environ.get("XDG_STATE_HOME")
    try:
        folder = Path(chosen) if chosen else Path.home() / ".local" / "state"
    except RuntimeError:  # HOME is unset and the system does not know this user, as happens in some containers.
        return None
    return folder / "tapestry"
