"""Notices files that were added to a peer's data folder since it started, which it uses only after a restart.

    STATE/data-files.json    the data folder, and a hash of the name of each file that it had at the last start

The peer's screen and `tapestry status` both compare the folder with that list. Neither reads a data file, except
to tell whether a new one is a copy of withdrawn data.
"""

import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import blake3
import msgspec

from peers.data.choice import DataSelection, is_corpus_metadata, select_data
from peers.data.withdrawn import sort_out_withdrawn
from swarm.clock import process_s
from swarm.errors import TapestryError
from swarm.sovereignty.files.data_folder import (
    LeftOut,
    describe_left_out,
    format_file_count,
    list_folder,
    metadata_keyword,
)
from swarm.sovereignty.withdrawn import read_withdrawn
from swarm.storage.disk import replace_file
from swarm.text.escaping import printable

_LIST_NAME = "data-files.json"
_OWNER_ONLY = 0o600
_MIN_INTERVAL_S = 10.0
_MAX_BUSY_SHARE = 0.01
"""A large folder is listed less often, so that this takes at most such a share of the time."""


class _KnownFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `data-files.json`. Paths are bytes, because they need not be valid text."""

    folder: bytes
    policy: bytes
    """The policy file, or nothing if it is the folder's own."""
    name_hashes: frozenset[str]


@dataclass(frozen=True)
class NewFiles:
    """The data files that a peer's folder has gained since its last start."""

    state: Path
    folder: Path
    policy: Path | None
    paths: Sequence[Path]

    def describe(self, *, is_running: bool) -> str:
        """Return a line that names the files, and says what it takes to use them."""
        found = f"new in {self.folder}: {format_file_count(self.paths, self.folder)}"
        try:
            selection = select_data(self.folder, self.policy)
        except TapestryError as error:
            return printable(f"{found}. Change the policy or move them away before the next start, because {error}")

        new_paths = set(self.paths)
        left_out = [file for file in selection.left_out if file.path in new_paths]
        withdrawn = self._withdrawn_files(selection)
        sentences = [found]
        if len(left_out) + len(withdrawn) < len(new_paths):
            restart = "To use them, stop the peer and start it again with the same command"
            sentences.append(restart if is_running else "The peer uses them from its next start")
        sentences += [f"Unless you change the policy, it {cause}" for cause in describe_left_out(left_out, self.folder)]
        sentences += [f"The peer {cause}" for cause in describe_left_out(withdrawn, self.folder)]
        return printable(". ".join(sentences))

    def _withdrawn_files(self, selection: DataSelection) -> list[LeftOut]:
        """Return those of the new files that the policy covers, but that a withdrawal keeps from being used."""
        new_paths = set(self.paths)
        covered = [file for file in (*selection.trained, *selection.evaluated) if file.path in new_paths]
        with suppress(TapestryError):  # The peer's next start reports a file that cannot be read.
            withdrawn = read_withdrawn(self.state)
            if withdrawn:
                return sort_out_withdrawn(self.folder, covered, withdrawn, cache=None).left_out
        return []


def remember_files(state: Path, selection: DataSelection, policy: Path | None) -> None:
    """Save which files the data folder had when the peer selected its data. Raises StateError."""
    files = (*selection.trained, *selection.evaluated, *selection.left_out)
    known = _KnownFiles(
        folder=os.fsencode(selection.folder.absolute()),
        policy=b"" if policy is None else os.fsencode(policy.absolute()),
        name_hashes=frozenset(_hash_name(file.path, selection.folder) for file in files),
    )
    replace_file(state / _LIST_NAME, [msgspec.json.encode(known)], mode=_OWNER_ONLY)


def find_data_folder(state: Path) -> tuple[Path, Path | None] | None:
    """Return the data folder and any separate policy file of a peer's last start, or None if they are not known."""
    try:
        known = msgspec.json.decode((state / _LIST_NAME).read_bytes(), type=_KnownFiles)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return None
    policy = Path(os.fsdecode(known.policy)) if known.policy else None
    return Path(os.fsdecode(known.folder)), policy


def find_new_files(state: Path) -> NewFiles | None:
    """Return the new data files of the peer with this state folder, or None if it has none or no data folder."""
    try:
        known = msgspec.json.decode((state / _LIST_NAME).read_bytes(), type=_KnownFiles)
        folder = Path(os.fsdecode(known.folder))
        listing = list_folder(folder, enter_hidden=False)
    except OSError, msgspec.DecodeError, UnicodeDecodeError, TapestryError:
        return None  # The peer's next start reports a folder that cannot be listed.

    paths = [file.path for file in listing.files]
    data_paths = [path for path in paths if not metadata_keyword(path.name) and not is_corpus_metadata(path)]
    new_paths = [path for path in data_paths if _hash_name(path, folder) not in known.name_hashes]
    if not new_paths:
        return None
    return NewFiles(state, folder, Path(os.fsdecode(known.policy)) if known.policy else None, new_paths)


@contextmanager
def watch_for_new_files(state: Path, warn: Callable[[list[str]], None]) -> Generator[None]:
    """Look for new files in a thread while the block runs, and warn whenever there are others than before."""
    has_ended = threading.Event()

    def watch() -> None:
        reported: set[Path] = set()
        interval_s = _MIN_INTERVAL_S
        while not has_ended.wait(interval_s):
            began_s = process_s()
            new_files = find_new_files(state)
            if new_files is not None and not reported.issuperset(new_files.paths):
                reported.update(new_files.paths)
                warn([new_files.describe(is_running=True)])
            interval_s = max(_MIN_INTERVAL_S, (process_s() - began_s) / _MAX_BUSY_SHARE)

    threading.Thread(target=watch, name="new files", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _hash_name(path: Path, folder: Path) -> str:
    return blake3.blake3(os.fsencode(path.relative_to(folder))).hexdigest(8)
