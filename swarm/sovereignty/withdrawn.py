"""Keeps a peer's private list of the data that its member has withdrawn.

Each line of `STATE/withdrawn.jsonl` identifies one data set or file by its name, its paths and the digests of its
content, so that the peer recognises it under another name too. The list never leaves the machine. Other members see
only the `id` of a line, in the member's signed statement (`swarm.charter.withdrawal`) and in the ledger.

A new folder, or one from a backup, lacks that line, and cannot tell from the statement which data is meant. Its peer
then sends nothing until the operator has made sure that the data is gone, which adds an *acknowledgement* to the list.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.charter.withdrawal import DataKind, Withdrawal
from swarm.errors import disk_errors
from swarm.identity.peer_id import PeerId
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

    @classmethod
    def acknowledging(cls, statement: Withdrawal, at: float) -> WithdrawnData:
        """Return the entry by which an operator declares that a peer has none of a statement's data."""
        return cls(id=statement.id, salt=b"", at=at, kind="dataset", name="")

    @property
    def is_acknowledgement(self) -> bool:
        """Whether this entry only answers a statement, and matches no data."""
        return not self.name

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


def count_withdrawals(state: Path) -> int:
    """Return how often data has been withdrawn in a state folder, without acknowledgements. Raises `StateError`."""
    return sum(not data.is_acknowledgement for data in read_withdrawn(state))


def find_unlisted(
    candidates: Sequence[Withdrawal], withdrawn: Sequence[WithdrawnData], peer: PeerId | None
) -> list[Withdrawal]:
    """Return the statements whose ids a peer's list lacks, except those by which that peer never had the data."""
    listed_ids = {data.id for data in withdrawn}
    unlisted = [statement for statement in candidates if statement.id not in listed_ids]
    return [statement for statement in unlisted if peer not in statement.unaffected]


def find_unanswered(
    own_statements: Sequence[Withdrawal], withdrawn: Sequence[WithdrawnData], peer: PeerId | None
) -> list[Withdrawal]:
    """Return those of a member's statements whose data one of its peers may still have, given that peer's list."""
    unlisted = find_unlisted(own_statements, withdrawn, peer)
    # A separate command has drawn an id of its own, so only the numbers show whether a backup has lost its entry.
    separate_ids = _ids_of_stopped(unlisted, peer)
    if len(_unstated_ids(own_statements, withdrawn)) >= len(separate_ids):
        return [statement for statement in unlisted if statement.id not in separate_ids]
    return unlisted


def has_unstated(run_statements: Sequence[Withdrawal], withdrawn: Sequence[WithdrawnData], peer: PeerId | None) -> bool:
    """Return whether a peer's list has data that none of the run's statements stands for, under any id."""
    separate_ids = _ids_of_stopped(find_unlisted(run_statements, withdrawn, peer), peer)
    return len(_unstated_ids(run_statements, withdrawn)) > len(separate_ids)


def _unstated_ids(candidates: Sequence[Withdrawal], withdrawn: Sequence[WithdrawnData]) -> set[str]:
    """Return the ids that a list has gained since its last acknowledgement, and that none of the statements has."""
    stated_ids = {statement.id for statement in candidates}
    unstated_ids: set[str] = set()
    for data in withdrawn:
        if data.is_acknowledgement:
            unstated_ids.clear()  # The operator has withdrawn these in answer to the acknowledged statements.
        elif data.id not in stated_ids:
            unstated_ids.add(data.id)
    return unstated_ids


def _ids_of_stopped(candidates: Iterable[Withdrawal], peer: PeerId | None) -> set[str]:
    """Return the ids of the statements by which the data was withdrawn separately on this peer's machine."""
    return {statement.id for statement in candidates if peer in statement.stopped}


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
