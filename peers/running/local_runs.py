"""Finds the runs that this machine has folders of, with their invites, their rules and the key files that may sign.

The search covers the default state folders, the current folder, and the folders in that. A run's folder from
`tapestry found` has the founding charter. A state folder has the invite, and the amendments that its node has seen.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.signing import run_id
from swarm.errors import TapestryError, UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite
from swarm.node.discovery.server_book import read_saved_invite
from swarm.node.lifecycle import paths
from swarm.storage.documents import DocumentStore, read_documents

_STATES_IN_RUN_FOLDER = ("server", "peer")
"""The state folders that `tapestry start` keeps in its run's folder."""
_KEY_SUFFIXES = ("-founder.key", "-member.key")
_NODE_KEYS = (paths.IDENTITY_NAME, paths.BOOTSTRAP_KEY_NAME, paths.OPENING_KEY_NAME)
"""Keys that a node signs with. No person does, although a charter may list one among its founders."""


@dataclass(frozen=True)
class LocalRun:
    """A run, and this machine's folders that belong to it."""

    id: str
    folders: tuple[Path, ...]

    def read_invite(self) -> Invite | None:
        """Return an invite with the addresses that the folders have saved, the newest first, or None if none has."""
        saved: list[tuple[float, Invite]] = []
        for folder in self.folders:
            invite = read_saved_invite(folder)
            if invite is not None and invite.run_id == self.id:
                saved.append(((folder / paths.INVITE_NAME).stat().st_mtime, invite))
        saved.sort(key=lambda entry: entry[0], reverse=True)

        addresses = tuple(dict.fromkeys(address for _, invite in saved for address in invite.addresses))
        return Invite(self.id, addresses[:MAX_ADDRESSES]) if addresses else None

    def read_run(self) -> Run | None:
        """Return the run under the newest rules in the folders, or None if none has the founding charter."""
        for folder in self.folders:
            with suppress(TapestryError, OSError):
                founded = Run(files.read(folder / paths.CHARTER_NAME).charter)
                return founded.under(self.apply_documents(founded.rules))
        return None

    def apply_documents(self, founding_rules: Rules) -> Rules:
        """Return the rules after every valid amendment, revocation and key change in the state folders."""
        in_folders: list[DocumentStore] = []
        for folder in self.folders:
            with suppress(TapestryError):  # A node reports a damaged folder.
                in_folders.append(read_documents(founding_rules, folder))

        # All logs come before any request, because one folder may have a request that another's log has overruled.
        merged = DocumentStore(founding_rules)
        for documents in in_folders:
            merged.record(documents.log.documents)
        for documents in in_folders:
            merged.take(documents.requests)
        return merged.newest

    def keys_beside_folders(self) -> list[Path]:
        """Return the key files that `found` and `join` have written beside the folders."""
        candidates = [Path(f"{folder}{suffix}") for folder in self.folders for suffix in _KEY_SUFFIXES]
        return [file for file in candidates if file.exists()]


def find_runs(further_folders: Iterable[Path] = ()) -> list[LocalRun]:
    """Return the runs that have a folder in the usual places, or among `further_folders`."""
    candidates = [Path(), *list_folders(Path()), *further_folders]
    with suppress(UsageError):  # There is no home folder.
        candidates += list_folders(paths.default_state().parent)
    candidates += [folder / name for folder in candidates for name in _STATES_IN_RUN_FOLDER]

    folders_by_run: dict[str, list[Path]] = {}
    for folder in dict.fromkeys(candidates):
        # Other people's folders may be unreadable, and most folders are no run's.
        with suppress(TapestryError, OSError):
            folders = folders_by_run.setdefault(_run_id_of(folder), [])
            if folder.resolve() not in folders:
                folders.append(folder.resolve())
    return [LocalRun(run, tuple(folders)) for run, folders in folders_by_run.items()]


def find_run(wanted_id: str, further_folders: Iterable[Path] = ()) -> LocalRun:
    """Return what this machine has of one run, which may be no folder at all."""
    matches = (run for run in find_runs(further_folders) if run.id == wanted_id)
    return next(matches, LocalRun(wanted_id, ()))


def keys_in_current_folder() -> list[Path]:
    """Return the files in the current folder that may be a person's key, such as one from `tapestry run rekey`."""
    return [file for file in sorted(Path().glob("*.key")) if file.name not in _NODE_KEYS]


def list_folders(parent: Path) -> list[Path]:
    """Return the folders in `parent`, or none if it cannot be read."""
    try:
        entries = sorted(parent.iterdir())
    except OSError:
        return []
    return [entry for entry in entries if os.path.isdir(entry)]  # noqa: PTH112 - `Path.is_dir` raises without access


def _run_id_of(folder: Path) -> str:
    """Return the id of a folder's run, or raise a `TapestryError` if it is no run's folder."""
    charter_file = folder / paths.CHARTER_NAME
    if not charter_file.is_file():  # A bootstrap node's folder may have only the invite.
        invite = read_saved_invite(folder)
        if invite is not None:
            return invite.run_id
    return run_id(files.read(charter_file).charter)
