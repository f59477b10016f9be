"""Stores the members' signed score reports in `STATE/scoreboard`, and reads the scores in them.

The file has the newest report of each peer, including this peer's own as it left the machine. The node has checked each
one against the run's rules and its own chain (`swarm.governance.scoreboard`).
"""

from collections.abc import Iterable
from pathlib import Path

from swarm.charter import passport as passports
from swarm.errors import PassportError, ProtocolError
from swarm.events.scoreboard import PeerScores
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

SCOREBOARD_NAME = "scoreboard"


def read_scoreboard(state: Path) -> list[PeerScores]:
    """Return the scores that the members have shared, ordered by member. Damaged reports are left out.

    Raises:
        StateError: The file exists, but cannot be read.
    """
    entries: list[PeerScores] = []
    for sealed in read_reports(state):
        try:
            report = wire.unseal(sealed, wire.ScoreReport)
            member = passports.decode(report.passport).payload.member
        except ProtocolError, PassportError:
            continue
        if report.scores:
            entries.append(PeerScores(peer=sealed.author, member=member, scores=report.scores))
    return sorted(entries, key=lambda entry: (entry.member, entry.peer))


def read_reports(state: Path) -> tuple[wire.Sealed, ...]:
    """Return the stored reports. A damaged file counts as empty, because other peers supply its reports again."""
    try:
        return wire.decode(read_file(state / SCOREBOARD_NAME) or b"", tuple[wire.Sealed, ...])
    except ProtocolError:
        return ()


def write_reports(state: Path, reports: Iterable[wire.Sealed]) -> None:
    """Replace the stored reports, or raise `StateError`."""
    replace_file(state / SCOREBOARD_NAME, [serialization.to_msgpack(tuple(reports))])
