"""Makes a new member's recovery key during its enrolment, and tells the member where to keep its keys."""

import os
from pathlib import Path

from swarm.charter.documents import write_document
from swarm.charter.key_change import KeyHistory
from swarm.errors import IdentityError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.text.escaping import shell_word

_PUBLIC_KEY_NAME = "recovery-key-id"
"""The file in the state folder with the public half of the recovery key."""


def recovery_key_file(state: Path, member_key_file: Path) -> Path:
    """Return where the recovery key is made: beside the state folder, or if that is a volume, beside the member key."""
    folder = state.resolve()
    parent = member_key_file.parent if os.path.ismount(folder) else folder.parent
    return parent / f"{folder.name}-recovery.key"


def make_recovery_key(state: Path, file: Path) -> PeerId:
    """Return the id of the member's recovery key, and create the key at the first call.

    The member may put the key in a safe place while it waits for the others, so a later call does not need its file.

    Raises:
        TapestryError: A file cannot be read or written.
    """
    public_file = state / _PUBLIC_KEY_NAME
    try:
        return parse_peer_id(public_file.read_text(encoding="utf-8"))
    except OSError, ValueError:
        key = Identity.load_or_make(file).peer_id
    write_document(public_file, key.encode(), IdentityError)
    return key


def describe_recovery_key(history: KeyHistory, file: Path, member_key_file: Path, invite: str) -> str:
    """Tell a member that has just joined how it can get over the loss of its key."""
    if not history.recovery_key:
        return (
            "it has no recovery key, so a lost key cannot be replaced. Once all peers run release 0.11, add one with "
            f"`tapestry run rekey {invite} --identity {shell_word(member_key_file)} --new-recovery {shell_word(file)}`"
        )
    if not file.exists():
        return "if that key is ever lost or stolen, `tapestry run rekey` replaces it with your recovery key"
    return (
        f"its recovery key is {file}: move it off this machine now, to a safe or a password manager, with the invite. "
        "With it, `tapestry run rekey` replaces a lost or stolen key, which nobody else can do"
    )
