"""Brings a typed invite up to date with what this machine's peers know about servers that have moved."""

from contextlib import suppress
from pathlib import Path

from peers.running import state_folders
from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite
from swarm.node.discovery.server_book import ServerBook

_KEY_SUFFIXES = ("-member.key", "-recovery.key")


def state_folder_beside(key_file: Path) -> Path | None:
    """Return the state folder beside which `join` has made a key with this name, or None for any other name."""
    for suffix in _KEY_SUFFIXES:
        if key_file.name.endswith(suffix):
            return key_file.parent / key_file.name.removesuffix(suffix)
    return None


def current_invite(invite: Invite, key_file: Path | None = None) -> Invite:
    """Return the invite with the newest addresses of its servers that a state folder on this machine has.

    The default state folders are searched, and the one that `join` has made `key_file` beside.
    """
    folders: list[Path] = []
    beside_key = None if key_file is None else state_folder_beside(key_file)
    if beside_key is not None:
        folders.append(beside_key)
    with suppress(UsageError, OSError):  # there is no home folder
        folders += state_folders.default_folders()

    # A folder whose peer has been off may know an earlier move than the next one does, so each takes its turn.
    for folder in folders:
        invite = ServerBook(folder).update(invite)
    return invite


def with_both_addresses(current: Invite, typed: Invite) -> Invite:
    """Return an invite for dialling, since a server may have moved back while this machine's peers were off."""
    addresses = tuple(dict.fromkeys((*current.addresses, *typed.addresses)))
    return Invite(current.run_id, addresses[:MAX_ADDRESSES])
