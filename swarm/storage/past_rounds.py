"""Reads a run's past from state folders, for the audit that follows the withdrawal of a data set.

That audit (`swarm.sovereignty.auditing.withdrawal`) needs to know what each peer trained on, which round is the last
that the folders can restore, and which files derive from later rounds. Nothing is written, so a folder's peer may be
running meanwhile.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from swarm.chain.records import Decided, LoadRecord, value_in
from swarm.errors import ProtocolError
from swarm.sovereignty.auditing.stored_heads import owner_of
from swarm.sovereignty.auditing.withdrawal import Round, Trail
from swarm.sovereignty.ledger import LEDGER_NAME, read_entries
from swarm.sovereignty.permit import Decision, Kind, basis_of, read_decision
from swarm.sovereignty.sessions import POLICY_ENTRY, TRAINED_NAME, Session, read_sessions_with_digests
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY
from swarm.storage.disk import read_file
from swarm.storage.local_folder import LOCAL_MODEL
from swarm.storage.shared_base import exports
from swarm.storage.store import result_rounds, snapshot_rounds


def read_trail(state: Path) -> Trail:
    """Read one peer's training sessions and permitted updates, and check the sessions against its ledger.

    A *session* is the peer's own note of what it trained on under which policy. The ledger holds its digest.

    Every session that is missing, or that does not match its digest in the ledger, is reported in the trail's faults.

    Raises:
        StateError: The files cannot be read.
    """
    ledger = state / LEDGER_NAME
    sessions_with_digests = read_sessions_with_digests(state)
    unmatched_entries, withdrawal_entries, updates = _read_decisions(ledger)

    faults: list[str] = []
    stray_sessions: list[Session] = []
    for session, digest in sessions_with_digests:
        if unmatched_entries.pop(digest, None) != session.entry:
            stray_sessions.append(session)
            faults.append(f"{state / TRAINED_NAME}: the session at entry {session.entry} is not the one in the ledger")
    for entry_number in unmatched_entries.values():
        faults.append(f"{state / TRAINED_NAME}: the session at entry {entry_number} of the ledger is gone")

    return Trail(
        place=str(state),
        peer=owner_of(ledger),
        sessions=tuple(session for session, _ in sessions_with_digests),
        updates=tuple(updates),
        faults=tuple(faults),
        stray_sessions=tuple(stray_sessions),
        lost_sessions=tuple(unmatched_entries.values()),
        withdrawal_entries=withdrawal_entries,
    )


def _read_decisions(ledger: Path) -> tuple[dict[str, int], dict[str, int], list[tuple[int, Decision]]]:
    """Return the entry numbers of sessions by digest and of withdrawals by id, and the numbered permits for updates."""
    session_entries: dict[str, int] = {}
    withdrawal_entries: dict[str, int] = {}
    updates: list[tuple[int, Decision]] = []
    entries = read_entries(ledger) if ledger.exists() else ()
    for entry in entries:
        if entry.kind is not Kind.DECISION:
            continue
        decision = read_decision(entry.permit)
        if decision is None and entry.permit.startswith(POLICY_ENTRY):
            session_entries[entry.digest] = entry.n
        elif decision is None and entry.permit.startswith(WITHDRAWAL_ENTRY):
            withdrawal_entries.setdefault(entry.permit.removeprefix(WITHDRAWAL_ENTRY), entry.n)
        elif decision is not None and decision.verdict == "permit" and decision.subject == "update":
            updates.append((entry.n, decision))
    return session_entries, withdrawal_entries, updates


def to_audit_round(decided: Decided) -> Round:
    """Convert a verified record to the form that the audit of a withdrawal needs."""
    value = decided.value
    roster = decided.roster
    return Round(
        number=value.round,
        record=decided.digest.hex(),
        basis=basis_of(value.base_digest, roster.ballot.term, roster.ballot.attempt),
        state=value.state_digest.hex(),
        peers=roster.peers,
        counted=frozenset(roster.peers[index] for index in decided.counted),
    )


def record_reader(state: Path) -> LoadRecord:
    """Return a function that reads a round's record from a state folder, and raises StateError on a disk error."""
    return lambda number: read_file(state / "records" / f"{number:09d}")


def find_restorable(states: Sequence[Path], until: int) -> tuple[int, Path] | None:
    """Return the latest round up to `until` that any of these folders can restore, with that folder, or else None."""
    best: tuple[int, Path] | None = None
    for state in states:
        last_round = max((number for number in restorable_rounds(state) if number <= until), default=None)
        if last_round is not None and (best is None or last_round > best[0]):
            best = last_round, state
    return best


def restorable_rounds(state: Path) -> dict[int, int]:
    """Return each round that a folder's files lead to, with the round of the snapshot from which it is replayed."""
    snapshots = snapshot_rounds(state)
    rounds_with_results = set(result_rounds(state))
    load_record = record_reader(state)

    def can_replay(number: int) -> bool:
        with suppress(ProtocolError):  # a missing or damaged record
            # A round that left the base unchanged has no results, and needs none.
            return number in rounds_with_results or value_in(load_record(number) or b"").keeps_base
        return False

    restorable = {snapshot: snapshot for snapshot in snapshots}
    for snapshot in snapshots:
        number = snapshot + 1
        while number not in restorable and can_replay(number):
            restorable[number] = snapshot
            number += 1
    return restorable


def derived_files(state: Path, since: int) -> tuple[Path, ...]:
    """Return the files in a state folder that, by their names, derive from the base of round `since` or later."""
    paths: list[Path] = []
    for folder in ("snapshots", "results"):
        for path in sorted((state / folder).glob("*")):
            round_digits = path.name[:9]
            if round_digits.isdecimal() and int(round_digits) >= since:
                paths.append(path)

    for name in ("residual", "trainer", "download", "final-model", LOCAL_MODEL):
        if (state / name).exists():
            paths.append(state / name)
    return (*paths, *exports(state))
