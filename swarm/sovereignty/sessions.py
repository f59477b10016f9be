"""Records which data a peer trained on in each *session*, which lasts from one start of its node to the next.

Each line of `STATE/trained.jsonl` describes the data sets in use (as *artefacts*), and names their policy and the
ledger entry at which the session began. Every update that the ledger lists from there until the next session was made
from these data sets alone, if the peer has read them itself. The line's digest is written to the ledger as a `policy`
entry, so changing the line later would contradict the signed hashes of the ledger that other peers keep. Readers skip a
line that a crash has torn, because its session never began.

`begin_session` also reports which data sets of the previous session are gone. The node then drops its residual, the
part of earlier updates that has not been sent yet, because that is derived from their data too.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import blake3
import msgspec

from swarm.errors import StateError, disk_errors
from swarm.platform.files import open_descriptor
from swarm.sovereignty.artefacts import Artefact, DataUsed, make_artefact, visible_fields
from swarm.sovereignty.entry import SALT_BYTES, Tier
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.statements import ends_inside_a_line
from swarm.versioning import serialization

TRAINED_NAME = "trained.jsonl"
POLICY_ENTRY = "policy/"
"""The prefix of the ledger entry that marks the start of a session."""
_OWNER_ONLY = 0o600


class Session(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One line of `trained.jsonl`."""

    at: float
    """The time at which the session began, in Unix seconds."""
    entry: int
    """The number of ledger entries that precede this session's `policy` entry."""
    policy: str
    """The digest of the active policy, in hex."""
    data: tuple[Artefact, ...]

    @property
    def is_text_unread(self) -> bool:
        """Whether a user's loop or a cluster's job read the text by itself, so that `data` may not cover all of it."""
        own_data = [artefact for artefact in self.data if not artefact.replay_share]
        return not own_data or not all(artefact.version for artefact in own_data)


@dataclass(frozen=True)
class SessionStart:
    """A session that has just been recorded, and how its data differs from the previous session's."""

    session: Session
    withdrawn: tuple[str, ...]
    """The names of the previous session's data sets that are now missing or have different content."""


def begin_session(
    folder: Path, ledger: Ledger, *, policy: str, data: Sequence[DataUsed], isolation: str, owner: str, at: float
) -> SessionStart:
    """Record a new session in the state folder and in the ledger. Call this before any of its updates can leave.

    Args:
        isolation: The level of isolation that the policy demands for the trainer.

    Raises:
        StateError: The session could not be recorded.
    """
    earlier_sessions = read_sessions(folder)
    artefacts = _make_artefacts(data, earlier_sessions, isolation, owner)
    session = Session(at=at, entry=ledger.size, policy=policy, data=artefacts)

    # The line is made durable first, so that the ledger never commits to a line that a crash could lose.
    line = serialization.to_json(session)
    append_private_line(folder / TRAINED_NAME, line)
    ledger.note(line, f"{POLICY_ENTRY}{policy}")

    in_use = {(artefact.source, artefact.version) for artefact in artefacts}
    previous_data = earlier_sessions[-1].data if earlier_sessions else ()
    withdrawn = tuple(old.source for old in previous_data if (old.source, old.version) not in in_use)
    return SessionStart(session, withdrawn)


def _make_artefacts(
    data: Sequence[DataUsed], earlier_sessions: Sequence[Session], isolation: str, owner: str
) -> tuple[Artefact, ...]:
    """Describe each data set as an artefact.

    An artefact's id depends on a random *salt*. Unchanged content reuses its earlier salt, and so keeps its id.
    """
    salts: dict[tuple[str, str], bytes] = {}
    for session in earlier_sessions:
        for artefact in session.data:
            salts[artefact.source, artefact.version] = artefact.salt

    artefacts: list[Artefact] = []
    for dataset in data:
        salt = salts.get((dataset.name, dataset.digest))
        if not salt:
            salt = os.urandom(SALT_BYTES)
        artefacts.append(make_artefact(dataset, restrictions_of(dataset, isolation), owner=owner, salt=salt))
    return tuple(artefacts)


def append_private_line(path: Path, line: bytes) -> None:
    """Append a line durably to a file that only its owner can read, because it holds private details of the data."""
    try:
        descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, _OWNER_ONLY)
        with os.fdopen(descriptor, "ab+") as file:
            separator = b"\n" if ends_inside_a_line(file) else b""
            file.write(separator + line + b"\n")
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise StateError(f"cannot write {path}, so nothing may leave: {error.strerror}") from None


def read_sessions(folder: Path) -> tuple[Session, ...]:
    """Return the sessions in a state folder, oldest first, or raise `StateError` if their file is unreadable."""
    return tuple(session for session, _ in read_sessions_with_digests(folder))


def read_sessions_with_digests(folder: Path) -> list[tuple[Session, str]]:
    """Return the same sessions as `read_sessions`, each with the digest that its ledger entry should have."""
    path = folder / TRAINED_NAME
    with disk_errors(path, "read"):
        lines = path.read_bytes().split(b"\n") if path.exists() else []

    sessions: list[tuple[Session, str]] = []
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            session = msgspec.json.decode(line, type=Session)
            sessions.append((session, blake3.blake3(line).hexdigest()))
    return sessions


def write_artefacts(state: Path, out: Path, tier: Tier) -> int:
    """Export the sessions of a state folder with the fields that a tier may see, and return their number.

    Each JSON line names the session's ledger entry, so that a reader can match it with an export of the ledger.

    Raises:
        StateError: The sessions cannot be read.
        OSError: `out` already exists or cannot be written.
    """
    sessions = read_sessions_with_digests(state)
    with out.open("xb") as file:
        for session, digest in sessions:
            fields: dict[str, object] = {"entry": session.entry, "at": session.at, "tier": tier}
            if tier is not Tier.PUBLIC:
                fields["policy"] = session.policy
            if tier is Tier.PRIVATE:
                fields["digest"] = digest
            fields["artefacts"] = [visible_fields(artefact, tier) for artefact in session.data]
            file.write(msgspec.json.encode(fields) + b"\n")
    return len(sessions)
