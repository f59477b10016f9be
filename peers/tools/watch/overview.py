"""Combines an observer's live view of a swarm with the figures of its public page, for `watch` and the dashboard.

The view has the peers, links and recent rounds. The page's figures add the loss curve, the progress and the peers'
names, which come from all of the run's records. This module does no I/O.
"""

from dataclasses import astuple

from msgspec.structs import asdict, replace

from peers.tools.page.figures import Figures, Loss
from peers.tools.page.tiles import Tile, tiles_of
from swarm.charter.rules import OPEN_MEMBER
from swarm.telemetry import warnings
from swarm.telemetry.facts import Facts, record_of
from swarm.telemetry.seen import Remark
from swarm.telemetry.view import UNPLACED, View, view

_MAX_FAILING_PEERS = 8


class Overview(View, frozen=True, kw_only=True):
    """Everything that a display shows. The dashboard's script reads these fields as JSON.

    All fields but `unused` are empty as long as the page's figures are not known.
    """

    unused: tuple[str, ...]
    """The columns and tables that this run has no use for."""
    state: str
    """The run's state, as on the page."""
    names: dict[str, str]
    """The names that peers have chosen, by peer id."""
    tiles: tuple[Tile, ...]
    curve: tuple[Loss, ...]


def overview(facts: Facts, figures: Figures | None, now_s: float) -> Overview:
    """Build the overview from what an observer has seen, and from the page's figures if they are known."""
    if figures is None:
        live = view(facts, now_s)
        return Overview(**asdict(live), unused=_unused_columns(live, {}), state="", names={}, tiles=(), curve=())

    live = view(_with_page_remarks(facts, figures, now_s), now_s)
    names: dict[str, str] = {row.peer: row.name for row in figures.credit if row.name and row.peer in facts.peers}
    # The view counts the peers itself, and a run without shared text has no held-out loss.
    loss_tile, tokens_tile, time_tile, _ = tiles_of(figures)
    tiles = (loss_tile, tokens_tile, time_tile) if figures.curve else (tokens_tile, time_tile)
    unused = _unused_columns(live, names)
    return Overview(**asdict(live), unused=unused, state=figures.state, names=names, tiles=tiles, curve=figures.curve)


def _with_page_remarks(facts: Facts, figures: Figures, now_s: float) -> Facts:
    """Add the page's alarm about the loss, and a remark for each trainer that fails its spot checks."""
    remarks: list[Remark] = []
    # The live view raises this alarm too. The page's replaces it only if the page has read at least as far, because old
    # records would raise old alarms.
    is_page_behind = any(record_of(facts, number) for number in facts.rounds if number > figures.round)
    if figures.curve and not is_page_behind:
        remarks.append(Remark(subject="held-out loss", at=now_s, text=_alarm_text(figures)))

    failing = [row.peer for row in figures.credit if row.has_failed and row.is_training]
    for peer in failing[:_MAX_FAILING_PEERS]:
        remarks.append(Remark(subject=f"audits {peer}", at=now_s, text=warnings.failed_spot_checks(peer)))
    return replace(facts, remarks=facts.remarks | {remark.subject: remark for remark in remarks})


def _unused_columns(live: View, names: dict[str, str]) -> tuple[str, ...]:
    members = {row.member for row in live.peers} - {"", OPEN_MEMBER}
    regions = [row for row in live.regions if row.name != UNPLACED]
    unused: list[str] = []
    if not names:
        unused.append("name")
    if len(members) <= 1:
        unused.append("member")
    if len(regions) <= 1:
        unused += ["region", "regions", "inside", "across"]
    if not live.totals.reporting_peers:  # no peer reports its own figures to this observer
        unused += ["loss", "isolation", "sent", "refused"]
    if live.totals.epsilon is None:
        unused.append("ε")
    return tuple(unused)


def _alarm_text(figures: Figures) -> str:
    """Return the alarm about the held-out loss. An empty text clears an earlier one."""
    if figures.alarm:
        return warnings.loss_jumped(*astuple(figures.alarm))
    if figures.better:
        text = warnings.earlier_was_better(figures.better.round, figures.better.loss)
        return text.replace("warning:", warnings.ALARM)
    if figures.stall and not figures.is_over:
        return warnings.loss_stalled(*astuple(figures.stall))
    return ""
