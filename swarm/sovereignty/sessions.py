"""Records a peer's training data, session by session: STATE/trained.jsonl has one line for each start of its node.

A line names the data sets in use, their policy, and the entry of the ledger from which on they were used. Until the
next line, all updates in the ledger's decisions were made from these data sets alone. The line's digest is in the
ledger as a `policy` entry. So a later change to the line would break the log that other peers witness. Readers skip a
line that was torn by a crash: its session had not begun.

A session's residual is made from its data, too. So it is dropped if the next session lacks one of the data sets.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import blake3
import msgspec

from swarm.errors import StateError, disk_errors
from swarm.sovereignty.artefacts import Artefact, DataUsed, make_artefact, visible_fields
from swarm.sovereignty.entry import SALT_BYTES, Tier
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.statements import ends_inside_a_line
from swarm.versioning import serialization

TRAINED_NAME = "trained.jsonl"
POLICY_ENTRY = "policy/"
"""Prefix of a session's line in the ledger."""
_OWNER_ONLY = 0o600


class Session(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One line."""

    at: float
    """Unix seconds."""
    entry: int
    """Entries of the ledger before this session's own."""
    policy: str
    """Hex digest of the policy in force."""
    data: tuple[Artefact, ...]

    def uses(self, source: str) -> bool:
        return any(artefact.source == source for artefact in self.data)


@dataclass(frozen=True)
class SessionStart:
    """A session that is on record."""

    session: Session
    withdrawn: tuple[str, ...]
    """Data sets of the last session that this one lacks or has with other content."""


def begin_session(
    folder: Path, ledger: Ledger, *, policy: str, data: Sequence[DataUsed], isolation: str, owner: str, at: float
) -> SessionStart:
    """Puts a session on record, here and in the ledger, before anything made in it can leave. Raises StateError."""
    before = read_sessions(folder)
    known = {(each.source, each.version): each.salt for session in before for each in session.data}
    artefacts: list[Artefact] = []
    for each in data:
        salt = known.get((each.name, each.digest)) or os.urandom(SALT_BYTES)
        artefacts.append(make_artefact(each, restrictions_of(each, isolation), owner=owner, salt=salt))
    session = Session(at=at, entry=ledger.size, policy=policy, data=tuple(artefacts))
    line = serialization.to_json(session)
    path = folder / TRAINED_NAME
    try:
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, _OWNER_ONLY), "ab+") as file:
            file.write(b"\n" * ends_inside_a_line(file) + line + b"\n")
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise StateError(f"cannot write {path}, so nothing may leave: {error.strerror}") from None
    ledger.note(line, f"{POLICY_ENTRY}{policy}")
    now = {each.source: each.version for each in artefacts}
    earlier = before[-1].data if before else ()
    gone = tuple(each.source for each in earlier if now.get(each.source) != each.version)
    return SessionStart(session, gone)


def read_sessions(folder: Path) -> tuple[Session, ...]:
    """Every session in a state folder, the oldest first; none where there is no file. Raises StateError."""
    return tuple(session for session, _ in read_sessions_with_digests(folder))


def read_sessions_with_digests(folder: Path) -> list[tuple[Session, str]]:
    """Every session with the digest that its entry in the ledger has. Raises StateError."""
    path = folder / TRAINED_NAME
    with disk_errors(path, "read"):
        lines = path.read_bytes().split(b"\n") if path.exists() else []
    found: list[tuple[Session, str]] = []
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            found.append((msgspec.json.decode(line, type=Session), blake3.blake3(line).hexdigest()))
    return found


def write_artefacts(state: Path, out: Path, tier: Tier) -> int:
    """Writes the sessions of a state folder as a tier may see them; returns how many. Raises StateError or OSError.

    Each JSON line names the session's entry in the ledger, so that a reader can match it with the ledger's own export.
    """
    lines = read_sessions_with_digests(state)
    with out.open("xb") as file:
        for session, digest in lines:
            shown: dict[str, object] = {"entry": session.entry, "at": session.at, "tier": tier}
            if tier is not Tier.PUBLIC:
                shown["policy"] = session.policy
            if tier is Tier.PRIVATE:
                shown["digest"] = digest
            shown["artefacts"] = [visible_fields(artefact, tier) for artefact in session.data]
            file.write(msgspec.json.encode(shown) + b"\n")
    return len(lines)
