"""Makes shared scores, and state folders with a scoreboard, for tests of what reads them."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from swarm.charter import passport as passports
from swarm.events import SharedScore
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.storage.scoreboard import write_reports


def shared_loss(curve: Mapping[int, float], language: str = "de", name: str = "held-out loss") -> SharedScore:
    """Return a loss with these values by round, which counts as worse if it ends above its best."""
    points = tuple(curve.items())
    best_round, best = min(points, key=lambda point: point[1])
    change = points[-1][1] - points[0][1]
    return SharedScore(
        name=name,
        kind="loss",
        language=language,
        higher_is_better=False,
        curve=points,
        interval=(change - 0.01, change + 0.01),
        best=best,
        best_round=best_round,
        is_worse=points[-1][1] > best,
    )


def write_scoreboard(state: Path, scores_by_member: Mapping[str, Sequence[SharedScore]]) -> None:
    """Store a report for each member. `read_scoreboard` accepts them, but a node would refuse their passports."""
    reports: list[wire.Sealed] = []
    for member, scores in scores_by_member.items():
        key = Identity.generate()
        payload = passports.Passport(
            run_id="0" * 64, peer_id=key.peer_id, member=member, jurisdiction="DE", region="eu", not_before=0, expires=1
        )
        passport = passports.SignedPassport(payload=payload, signer=key.peer_id, signature="0" * 128)
        newest_round = max(score.round for score in scores)
        report = wire.ScoreReport(passports.encode(passport), 1, newest_round, b"", tuple(scores))
        reports.append(wire.seal(key, report))
    write_reports(state, reports)
