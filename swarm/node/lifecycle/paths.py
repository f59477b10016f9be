"""Default places and names of a peer's files."""

import os
from pathlib import Path

from swarm.errors import UsageError

CHARTER_NAME = "charter.toml"
"""In the state folder, once a peer has met the run."""
INVITE_NAME = "invite"
"""In the state folder: the invite that `tapestry bootstrap` printed or `tapestry join` got, for `tapestry page`."""
BROUGHT_NAME = "brought.safetensors"
"""In the state folder: state 0 from weights that were on this machine, until the node has checked and stored it."""
IDENTITY_NAME = "identity.key"
"""In the state folder of a peer that was started without a key file."""
CORPORA_NAME = "corpora"
"""In the state folder: the run's own corpora, as far as there is room for them."""
DEFAULT_DISK_GB = 10.0
"""Default room for the corpora."""

BOOTSTRAP_ADDRESS = "/ip4/0.0.0.0/tcp/31337"
BOOTSTRAP_KEY_NAME = "bootstrap.key"
OPENING_KEY_NAME = "opening.key"
"""Keys beside the charter that `tapestry found` made: the bootstrap node's, and the one that begins the run."""
BOOTSTRAP_PASSPORT_NAME = "bootstrap.passport"
"""Beside them: the passport with which the bootstrap node is an auxiliary peer."""
RUN_PREFIX, RUN_CHARACTERS = "run-", 16


def place_of(run_id: str) -> Path:
    """The state folder of a run that is joined by an invite. It may not exist yet. Raises as `default_state`."""
    return default_state().with_name(f"{RUN_PREFIX}{run_id[:RUN_CHARACTERS]}")


def default_state() -> Path:
    """`$XDG_STATE_HOME/tapestry/default`, which is under ~/.local/state unless set otherwise.

    Raises:
        UsageError: there is neither that variable nor a home folder.
    """
    # Not platformdirs: it ignores a relative XDG_STATE_HOME or HOME, under which peers have stored keys and votes.
    home = os.environ.get("XDG_STATE_HOME")
    try:
        folder = Path(home) if home else Path.home() / ".local" / "state"
    except RuntimeError:  # no HOME, and a user whom the system does not know, as in some containers
        raise UsageError("this user has no home folder: say with --state where to keep things") from None
    return folder / "tapestry" / "default"
