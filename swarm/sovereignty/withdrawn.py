"""Keeps a peer's private list of the data that its member has withdrawn.

Each line of `STATE/withdrawn.jsonl` identifies one data set or file by its name, its paths and the digests of its
content, so that the peer recognises it under another name too. The list never leaves the machine. Other members see
only the `id` of a line, in the member's signed statement (`swarm.charter.withdrawal`) and in the ledger.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.charter.withdrawal import DataKind
from swarm.errors import disk_errors
from swarm.sovereignty import statements
from swarm.sovereignty.sessions import append_private_line
from swarm.versioning import serialization

WITHDRAWN_NAME = "withdrawn.jsonl"
WITHDRAWAL_ENTRY = "withdrawal/"
"""The prefix of the ledger entry after which no session uses the data. The withdrawal's id follows."""


class WithdrawnData(msgspec.Struct, frozen=True, kw_only=True):
    """One withdrawn data set, folder or file. A *version* is the digest of a data set's content at one time."""

    id: str
    """The commitment to `salt`, `kind` and `name`, in hex."""
    salt: bytes
    at: float
    """The time of the withdrawal, in Unix seconds."""
    kind: DataKind
    name: str
    """The data set's name, or the absolute path of the folder or file."""
    paths: tuple[str, ...] = ()
    """The absolute paths of its files, so that a file stays withdrawn if it is edited."""
    digests: tuple[str, ...] = ()
    """The BLAKE3 of every content that those files have had, in hex."""
    versions: tuple[str, ...] = ()
    """The versions that contain some of the data."""
    unlisted_versions: tuple[str, ...] = ()
    """The versions that may contain a withdrawn file, because there is no list of their files."""
    sources: tuple[str, ...] = ()
    """The names of the data sets with any of those versions."""

    def is_in(self, source: str, version: str) -> bool:
        """Return whether the data set with this name and version is known to contain some of the data."""
        return (self.kind == "dataset" and source == self.name) or version in self.versions

    def may_be_in(self, source: str, version: str) -> bool:
        """Return whether it does, or nothing shows that it does not."""
        return self.is_in(source, version) or version in self.unlisted_versions


def add_withdrawn(state: Path, data: WithdrawnData) -> None:
    """Add to a state folder's list durably, or raise `StateError`."""
    append_private_line(state / WITHDRAWN_NAME, serialization.to_json(data))


def read_withdrawn(state: Path) -> tuple[WithdrawnData, ...]:
    """Return a state folder's list, oldest first, or raise `StateError`. A line that a crash has torn is skipped."""
    path = state / WITHDRAWN_NAME
    with disk_errors(path, "read"):
        lines = path.read_bytes().split(b"\n") if path.exists() else []

    withdrawn: list[WithdrawnData] = []
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            withdrawn.append(msgspec.json.decode(line, type=WithdrawnData))
    return tuple(withdrawn)


class WithdrawnList:
    """A state folder's list for a running process, which asks often. The file is read only when its size changes."""

    def __init__(self, state: Path) -> None:
        self._state = state
        self._size_bytes = 0
        self._withdrawn: tuple[WithdrawnData, ...] = ()

    def read(self) -> tuple[WithdrawnData, ...]:
        """Return the current list, or raise `StateError`."""
        size_bytes = statements.size_bytes(self._state / WITHDRAWN_NAME)
        if size_bytes != self._size_bytes:
            self._withdrawn = read_withdrawn(self._state)
            self._size_bytes = size_bytes
        return self._withdrawn
