"""Reads the past of a run from state folders: what they can restore, and each peer's own records of its training.

Nothing is written, so a folder's peer may run meanwhile. Sessions are checked against their digests in the ledger, and
every one that does not fit is reported.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from swarm.chain.records import Decided, LoadRecord, value_in
from swarm.errors import ProtocolError
from swarm.sovereignty.auditing.audit import owner_of
from swarm.sovereignty.auditing.withdrawal import Round, Trail
from swarm.sovereignty.ledger import LEDGER_NAME, read_entries
from swarm.sovereignty.permit import Decision, Kind, basis_of, read_decision
from swarm.sovereignty.sessions import POLICY_ENTRY, TRAINED_NAME, Session, read_sessions_with_digests
from swarm.storage.disk import read_file
from swarm.storage.shared_base import exports
from swarm.storage.store import result_rounds, snapshot_rounds


def read_trail(state: Path) -> Trail:
    """One peer's records of its training data and its updates. Raises StateError when they cannot be read."""
    ledger = state / LEDGER_NAME
    lines = read_sessions_with_digests(state)
    on_ledger: dict[str, int] = {}
    updates: list[tuple[int, Decision]] = []
    for entry in read_entries(ledger) if ledger.exists() else ():
        if entry.kind is not Kind.DECISION:
            continue
        decision = read_decision(entry.permit)
        if decision is None and entry.permit.startswith(POLICY_ENTRY):
            on_ledger[entry.digest] = entry.n
        elif decision is not None and (decision.verdict, decision.subject) == ("permit", "update"):
            updates.append((entry.n, decision))
    faults: list[str] = []
    stray: list[Session] = []
    for session, digest in lines:
        if on_ledger.pop(digest, None) != session.entry:
            stray.append(session)
            faults.append(f"{state / TRAINED_NAME}: the session at entry {session.entry} is not the one in the ledger")
    faults += [f"{state / TRAINED_NAME}: the session at entry {n} of the ledger is gone" for n in on_ledger.values()]
    sessions = tuple(session for session, _ in lines)
    return Trail(
        place=str(state),
        peer=owner_of(ledger),
        sessions=sessions,
        updates=tuple(updates),
        faults=tuple(faults),
        stray_sessions=tuple(stray),
        lost_sessions=tuple(on_ledger.values()),
    )


def to_audit_round(decided: Decided) -> Round:
    """A verified record, as the audit of a withdrawal needs it."""
    value, roster = decided.value, decided.roster
    return Round(
        number=value.round,
        record=decided.digest.hex(),
        basis=basis_of(value.base_digest, roster.ballot.term, roster.ballot.attempt),
        state=value.state_digest.hex(),
        peers=roster.peers,
        counted=frozenset(roster.peers[participant] for participant in decided.counted),
    )


def record_reader(state: Path) -> LoadRecord:
    """A function that reads the record of a round from a state folder, and raises StateError."""

    return lambda number: read_file(state / "records" / f"{number:09d}")


def find_restorable(states: Sequence[Path], until: int) -> tuple[int, Path] | None:
    """The latest round up to `until` that one of these folders can restore, and that folder; None if none can."""
    found: list[tuple[int, Path]] = []
    for state in states:
        reached = max((number for number in snapshot_rounds(state) if number <= until), default=None)
        if reached is not None:
            results, load = result_rounds(state), record_reader(state)
            with suppress(ProtocolError):  # a missing or damaged record
                while reached < until and (reached + 1 in results or value_in(load(reached + 1) or b"").keeps_base):
                    reached += 1
            found.append((reached, state))
    return max(found, key=lambda each: each[0], default=None)


def derived_files(state: Path, since: int) -> tuple[Path, ...]:
    """Files in a state folder that are made from the base of round `since` or a later one, as far as names tell."""
    found = [
        path
        for folder in ("snapshots", "results")
        for path in sorted((state / folder).glob("*"))
        if path.name[:9].isdecimal() and int(path.name[:9]) >= since
    ]
    found += [path for name in ("residual", "trainer", "download", "final-model") if (path := state / name).exists()]
    return (*found, *exports(state))
