"""Brings a typed invite up to date with what this machine's peers know about the run's servers and other peers."""

from contextlib import suppress
from pathlib import Path

from peers.running import state_folders
from swarm.charter import passport as passports
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import PassportError, UsageError
from swarm.net import wire
from swarm.net.invite import MAX_ADDRESSES, Invite
from swarm.node.discovery.address_book import ADDRESSES_NAME, addresses_of, read_announcements
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED
from swarm.node.discovery.server_book import SERVERS_NAME, ServerBook
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from swarm.text.escaping import shell_word

_KEY_SUFFIXES = ("-member.key", "-recovery.key")


def state_folder_beside(key_file: Path) -> Path | None:
    """Return the state folder beside which `join` has made a key with this name, or None for any other name."""
    for suffix in _KEY_SUFFIXES:
        if key_file.name.endswith(suffix):
            return key_file.parent / key_file.name.removesuffix(suffix)
    return None


def sign_command(invite: str, member_key: Path | str) -> str:
    """Return the command that signs a proposal, without the arguments that it finds from any folder of this machine."""
    key_file = shell_word(member_key)
    state = state_folder_beside(Path(member_key))
    if state is None or not (state / INVITE_NAME).is_file():
        return f"tapestry run sign {invite} --identity {key_file}"
    with suppress(UsageError):  # there is no home folder
        if state.resolve() in map(Path.resolve, state_folders.default_folders()):
            return "tapestry run sign"
    return f"tapestry run sign --identity {key_file}"


def current_invite(invite: Invite, key_file: Path | None = None) -> Invite:
    """Return the invite with the newest addresses of its servers that a state folder on this machine has."""
    # A folder whose peer has been off may know only an earlier move, so the newest book has the last word.
    for book_file in _find_state_files(SERVERS_NAME, key_file):
        invite = ServerBook(book_file.parent).update(invite)
    return invite


def invite_to_dial(typed: Invite, key_file: Path | None = None) -> Invite:
    """Return `current_invite` followed by the typed addresses, since a server may have moved back meanwhile.

    Its fallback has members' peers that this machine has met, so that commands also work while the server is down.
    """
    current = current_invite(typed, key_file)
    addresses = tuple(dict.fromkeys((*current.addresses, *typed.addresses)))
    return Invite(typed.run_id, addresses[:MAX_ADDRESSES], _remembered_addresses(typed.run_id, key_file))


def _remembered_addresses(run_id: str, key_file: Path | None) -> tuple[str, ...]:
    """Return the addresses of the members' dialable peers that this machine's peers have seen last."""
    entries: list[wire.Announcement] = []
    for book_file in _find_state_files(ADDRESSES_NAME, key_file):
        entries += [entry for entry in read_announcements(book_file) if _is_dialable_member(entry, run_id)]

    addresses_by_peer: dict[str, list[str]] = {}
    for entry in sorted(entries, key=lambda entry: entry.at, reverse=True):
        addresses_by_peer.setdefault(entry.peer, list(map(str, addresses_of(entry))))
    newest = list(addresses_by_peer.values())[:MAX_REMEMBERED_DIALLED]
    return tuple(address for addresses in newest for address in addresses)


def _is_dialable_member(entry: wire.Announcement, run_id: str) -> bool:
    try:
        passport = passports.decode(entry.passport).payload
    except PassportError:
        return False
    return entry.dialable and passport.run_id == run_id and passport.member != OPEN_MEMBER


def _find_state_files(name: str, key_file: Path | None) -> list[Path]:
    """Return the files of this name in this machine's state folders, the most recently written one last.

    The default state folders are searched, and those that lie beside `key_file` or in the current folder.
    """
    folders: set[Path] = set()
    with suppress(UsageError, OSError):  # there is no home folder
        folders.update(state_folders.default_folders())
    for parent in [Path()] if key_file is None else [Path(), key_file.parent]:
        with suppress(OSError):
            folders.update(parent.absolute().iterdir())

    written_s: dict[Path, float] = {}
    for folder in sorted(folders):
        with suppress(OSError):  # Other people's folders may be unreadable.
            if (folder / CHARTER_NAME).is_file() and (folder / name).is_file():
                written_s[folder / name] = (folder / name).stat().st_mtime
    return sorted(written_s, key=lambda file: written_s[file])
