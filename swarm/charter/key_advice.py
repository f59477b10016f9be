"""Tells a member whose key is lost, replaced or stolen what to do, in the same words on every screen."""

from pathlib import Path

from swarm.charter.key_change import KeyHistory
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import shell_word

_SUCCESSOR = "`tapestry successor STATE FOLDER` founds a run with the same members and model"


def lost_key_advice(history: KeyHistory, invite: str = "INVITE", new_key: str | Path = "NEW_KEY") -> str:
    """Say how a member continues after it has lost its key. The last two arguments go into the suggested command."""
    name = history.member.name
    if not history.recovery_key:
        return f"{name} has no recovery key, so if its key is lost, {_SUCCESSOR}"
    return (
        f"If {name} has lost its key, it replaces that with its recovery key: "
        f"`tapestry run rekey {invite} --identity RECOVERY_KEY --new {shell_word(new_key)}`. "
        f"If both are lost, {_SUCCESSOR}"
    )


def replaced_key_advice(history: KeyHistory) -> str:
    """Say what somebody who holds one of a member's former keys should do."""
    return (
        f"the key of {history.member.name} has been replaced, and is now {history.key}. If that is yours, use its "
        f"file. {_stolen_key_advice(history)}"
    )


def excluded_peer_advice(history: KeyHistory, peer_id: PeerId) -> str:
    """Say why a key change has shut a peer out, and how its member lets it in again."""
    return (
        f"{history.member.name} has replaced the key that admitted this peer. If you did that, let the peer in again "
        f"with `tapestry run rekey INVITE --identity NEW_KEY --keep {peer_id}`. {_stolen_key_advice(history)}"
    )


def _stolen_key_advice(history: KeyHistory) -> str:
    if not history.recovery_key:
        return f"If not, warn the other members. Without a recovery key, {_SUCCESSOR}"
    return (
        "If not, warn the other members, and take the key back with "
        "`tapestry run rekey INVITE --identity RECOVERY_KEY --new NEW_KEY`"
    )
