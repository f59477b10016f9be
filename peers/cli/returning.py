"""Lets a member's peer start with the run's invite in place of its invitation, as it must after a server has moved.

Enrolment names the default state folder after the invitation, whereas an invite alone leads to a folder that is named
after the run. Without this module, the member would therefore become a new peer that waits to be admitted.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from peers.running import state_folders
from peers.running.options import PeerOptions
from swarm.charter import passport as passports
from swarm.errors import TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.text.escaping import shell_word


def with_member_folder(options: PeerOptions) -> PeerOptions:
    """Return the options with the default state folder in which a member has enrolled for their run, if there is one.

    Raises:
        UsageError: Several members have enrolled on this machine.
    """
    run_id = _run_of(options)
    if run_id is None or options.state:
        return options
    members = {folder: _member_of(folder, run_id, options.identity) for folder in state_folders.default_folders()}
    folders = [folder for folder, member in members.items() if member]
    if not folders or _has_taken_part(options.folder):
        return options
    if len(folders) > 1:
        choices = " or ".join(f"--state {shell_word(folder)} for {members[folder]}" for folder in folders)
        raise UsageError(f"this machine has the peers of several members of this run: give {choices}")
    return replace(options, state=folders[0])


def as_returning_member(options: PeerOptions) -> PeerOptions | None:
    """Return the options that a member's invitation would have led to, or None if this peer has not enrolled.

    Raises:
        TapestryError: The state folder is ambiguous, or the data cannot have the privacy that the charter demands.
    """
    options = with_member_folder(options)
    run_id = _run_of(options)
    if run_id is None or not _member_of(options.folder, run_id, options.identity):
        return None

    from peers.cli.enrolment import with_private_policy
    from peers.running.checks import check_ready

    key_file = options.member_key or Path(f"{options.folder.resolve()}-member.key")
    options = replace(
        options, passport=options.folder / PASSPORT_NAME, member_key=key_file if key_file.exists() else None
    )
    if options.unlabelled_data is None:
        check_ready(options)  # The data folder and its policy are read next.
    return with_private_policy(options)


def _run_of(options: PeerOptions) -> str | None:
    """Return the run of the options' invite, or None if there is none, or if they bring their own passport."""
    if options.passport:
        return None
    with suppress(UsageError):  # `check_ready` reports a bad invite.
        if options.invited is not None:
            return options.invited.run_id
    return None


def _has_taken_part(folder: Path) -> bool:
    """Return whether a state folder belongs to a peer that has been admitted, or that has had the model."""
    from swarm.storage.store import snapshot_rounds  # This loads numpy, which is slow.

    return (folder / PASSPORT_NAME).exists() or bool(snapshot_rounds(folder))


def _member_of(folder: Path, run_id: str, peer_key: Path | None) -> str:
    """Return the member that has enrolled for this run in a state folder, with `peer_key` if given, or else ""."""
    if (folder / state_folders.INVITED_TO_NAME).exists():
        with suppress(TapestryError):
            passport = passports.read(folder / PASSPORT_NAME).payload
            is_same_peer = peer_key is None or Identity.load(peer_key).peer_id == passport.peer_id
            if passport.run_id == run_id and is_same_peer:
                return passport.member
    return ""
