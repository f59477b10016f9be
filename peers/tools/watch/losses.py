"""Builds the loss curves of a whole run, for the charts of `tapestry watch` and the dashboard.

A run with shared text has its held-out loss in the commit records. Other runs have only what their peers report.
"""

from collections.abc import Mapping

import msgspec

from peers.tools.page.figures import Figures
from swarm.telemetry.facts import Facts
from swarm.telemetry.view import View, held_out_means, mean_losses

HELD_OUT = "held-out"
TRAINING = "training"


class LossCurve(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the loss chart."""

    kind: str
    """`HELD_OUT` or `TRAINING`."""
    member: str = ""
    """The member whose peers report it, or "" for all peers that belong to no single one."""
    points: tuple[tuple[int, float], ...]
    """Pairs of a round and its loss, in order. Early rounds may be further apart."""


def loss_curves(
    facts: Facts, live: View, figures: Figures | None, member_of: Mapping[str, str]
) -> tuple[LossCurve, ...]:
    """Return the curves that have any points. `member_of` names the member of each peer, or has "" for it."""
    if figures is not None and figures.curve:
        return (LossCurve(kind=HELD_OUT, points=tuple((point.round, point.loss) for point in figures.curve)),)

    recent = {row.round: facts.rounds[row.round].figures for row in live.rounds if row.committed}
    reports_by_round = facts.history.until(live.head).rounds | recent

    points_by_member: dict[str, list[tuple[int, float]]] = {}
    for number, reports in sorted(reports_by_round.items()):
        for member, loss in mean_losses(reports, member_of).items():
            points_by_member.setdefault(member, []).append((number, loss))
    curves = [
        LossCurve(kind=TRAINING, member=member, points=tuple(points))
        for member, points in sorted(points_by_member.items())
    ]

    held_out = held_out_means(reports_by_round)
    if held_out:
        curves.append(LossCurve(kind=HELD_OUT, points=tuple(held_out.items())))
    return tuple(curves)
