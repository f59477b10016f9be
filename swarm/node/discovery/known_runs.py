"""Remembers which run has answered at each address that the user has typed, as ssh does in its `known_hosts`.

Each address has a file in the folder `known-runs`, beside the default state folders. Its three lines are the address,
the run's invite and the run's name.
"""

import hashlib
from dataclasses import dataclass
from pathlib import Path

from swarm.errors import StateError, UsageError, disk_errors
from swarm.governance.invitations import fingerprint
from swarm.net.invite import Invite, decode, encode
from swarm.node.lifecycle.paths import default_state
from swarm.storage.disk import replace_file

_FOLDER_NAME = "known-runs"
_FILE_NAME_DIGITS = 16
_NOT_REMEMBERED = "another run at this address would go unnoticed, since this one cannot be remembered"


@dataclass(frozen=True)
class RunAtAddress:
    """A run that has answered at an address."""

    address: str
    """The typed address as a multiaddr, which has a peer id only if the user typed one."""
    invite: Invite
    name: str

    @property
    def fingerprint(self) -> str:
        """The beginning of the run's id, for people to compare."""
        return fingerprint(self.invite.run_id)


def file_of(address: str) -> Path:
    """Return the file for an address. Raises UsageError if the user has no home folder."""
    digest = hashlib.sha256(address.encode()).hexdigest()
    return default_state().with_name(_FOLDER_NAME) / digest[:_FILE_NAME_DIGITS]


def recall(address: str) -> RunAtAddress | None:
    """Return the run that answered at an address last time, or None if there is none.

    Raises:
        StateError: The address's file is damaged.
    """
    try:
        file = file_of(address)
        data = file.read_bytes()
    except UsageError, OSError:
        return None

    try:
        _, invite, name = data.decode().removesuffix("\n").split("\n")
        return RunAtAddress(address, decode(invite), name)
    except ValueError, UsageError:
        raise StateError(f"{file}, which names the run at {address}, is damaged: delete it") from None


def remember(run: RunAtAddress) -> list[str]:
    """Save a run as the one to expect at its address, and return warnings. A failure need not end the command."""
    lines = f"{run.address}\n{encode(run.invite)}\n{run.name}\n"
    try:
        file = file_of(run.address)
        with disk_errors(file.parent, "create"):
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, [lines.encode()])
    except UsageError:
        return [f"{_NOT_REMEMBERED}: this user has no home folder"]
    except StateError as error:
        return [f"{_NOT_REMEMBERED}: {error}"]
    return []
