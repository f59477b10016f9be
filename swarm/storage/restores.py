"""Stores what a peer has learnt about restores of its state folder from older copies.

    STATE/restored.json    the gaps that its ledger declares, and how far it has recovered from the newest one

The ledger is the evidence. This file spares the node a search through it at every start.
"""

from pathlib import Path

import msgspec

from swarm.errors import StateError
from swarm.sovereignty.gaps import Gap
from swarm.storage.disk import read_file, replace_file

RESTORED_NAME = "restored.json"


class LostPrivacy(msgspec.Struct, frozen=True, kw_only=True):
    """The differential privacy that a peer had spent when its newer state folder was lost."""

    steps: int = 0
    """The steps that it last stated in a record. `epsilon` is what it stated for them."""
    epsilon: float = 0.0
    unrecorded_steps: int = 0
    """An estimate of the steps in later updates, which may have left in attempts that no record shows."""


class Restores(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `restored.json`."""

    gaps: tuple[Gap, ...] = ()
    is_recovering: bool = False
    """Whether the peer has yet to make sure that it repeats no vote or update of the newest gap."""
    privacy: LostPrivacy = LostPrivacy()


def read_restores(state: Path) -> Restores:
    """Read a state folder's restores, of which most have none. Raises StateError if the file is unusable."""
    data = read_file(state / RESTORED_NAME)
    if data is None:
        return Restores()
    try:
        return msgspec.json.decode(data, type=Restores)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise StateError(f"{state / RESTORED_NAME} is damaged: restore the whole state folder again") from None


def save_restores(state: Path, restores: Restores) -> None:
    """Replace a state folder's restores durably. Raises StateError."""
    replace_file(state / RESTORED_NAME, [msgspec.json.encode(restores)])
