"""Combines an observer's live view of a swarm with the figures of its public page, for `watch` and the dashboard.

The view has the peers, links and recent rounds. The page's figures add the loss curve, the progress and the peers'
names, which come from all of the run's records. This module does no I/O.
"""

from collections import Counter
from dataclasses import astuple

from msgspec.structs import asdict, replace

from peers.tools.page.figures import Figures, Loss
from peers.tools.page.tiles import Tile, progress_tiles
from peers.tools.watch.losses import LossCurve, loss_curves
from peers.tools.watch.status import STALLED, TRAINING, Status, find_status
from swarm.charter.rules import OPEN_MEMBER
from swarm.telemetry import warnings
from swarm.telemetry.facts import VOTERS, Facts, record_of, value_of
from swarm.telemetry.seen import Remark
from swarm.telemetry.view import UNPLACED, View, view

_MAX_FAILING_PEERS = 8


class Overview(View, frozen=True, kw_only=True):
    """Everything that a display shows. The dashboard's script reads these fields as JSON.

    The fields `state`, `names`, `tiles`, `curve` and `rates` are empty as long as the page's figures are not known.
    """

    unused: tuple[str, ...]
    """The columns and tables that this run has no use for."""
    state: str
    """The run's state, as on the page."""
    names: dict[str, str]
    """The names that peers have chosen, by peer id."""
    tiles: tuple[Tile, ...]
    curve: tuple[Loss, ...]
    rates: tuple[tuple[int, float], ...]
    status: Status
    members: tuple[str, ...]
    """The members if there are several. A member's position here gives its colour."""
    link_labels: tuple[str, ...]
    """What to call each of `links.names`."""
    losses: tuple[LossCurve, ...]


def overview(facts: Facts, figures: Figures | None, now_s: float, log_age_s: float = 0.0) -> Overview:
    """Build the overview from what an observer has seen, and from the page's figures if they are known.

    Args:
        log_age_s: How long ago `now_s` was, if the facts are from logs that have not grown since.
    """
    if figures is not None:
        facts = _with_page_remarks(facts, figures, now_s)
    live = view(_without_volunteers_warning(facts), now_s)
    status = find_status(facts, live, figures, log_age_s)
    if live.head and status.label != TRAINING:
        live = _without_speeds(live)

    names: dict[str, str] = {}
    if figures is not None:
        names = {row.peer: row.name for row in figures.credit if row.name and row.peer in facts.peers}
        if status.label == STALLED:
            figures = replace(figures, state="paused")

    members = _list_members(live)
    member_of = {row.peer: row.member if row.member in members else "" for row in live.peers}
    return Overview(
        **asdict(live),
        unused=_unused_columns(live, names, members),
        state="" if figures is None else figures.state,
        names=names,
        tiles=() if figures is None else progress_tiles(_with_newer_rounds(figures, live)),
        curve=() if figures is None else figures.curve,
        rates=() if figures is None else figures.rates,
        status=status,
        members=members,
        link_labels=_label_links(live, member_of),
        losses=loss_curves(facts, live, figures, member_of),
    )


def _with_newer_rounds(figures: Figures, live: View) -> Figures:
    """Add the tokens of the rounds that the live view has verified since the figures were computed."""
    for row in live.rounds:
        if row.round == figures.round + 1 and row.counted_tokens is not None:
            figures = replace(figures, round=row.round, tokens=figures.tokens + row.counted_tokens)
    return figures


def _without_speeds(live: View) -> View:
    """Set all speeds to zero. Peers keep reporting their last one, although no tokens reach the model."""
    return replace(
        live,
        totals=replace(live.totals, tokens_per_s=0.0),
        regions=tuple(replace(row, tokens_per_s=0.0) for row in live.regions),
        peers=tuple(replace(row, tokens_per_s=0.0) for row in live.peers),
    )


def _without_volunteers_warning(facts: Facts) -> Facts:
    """Drop the warning of a single voter if it comes from the logs of volunteers, who cannot admit more."""
    # Only a peer's own log says whether it is auxiliary.
    log_owners = {value_of(peer, "member", str, "") for peer in facts.peers.values() if "is_auxiliary" in peer.latest}
    if log_owners != {OPEN_MEMBER}:
        return facts
    return replace(facts, remarks={subject: remark for subject, remark in facts.remarks.items() if subject != VOTERS})


def _list_members(live: View) -> tuple[str, ...]:
    """Return the members in the charter's order, which is the same whoever is online. A single one is left out."""
    in_charter = () if live.run is None else live.run.members
    seen = {row.member for row in (*live.peers, *live.scores)} - {"", OPEN_MEMBER}
    members = tuple(dict.fromkeys((*in_charter, *sorted(seen))))
    return members if len(members) > 1 else ()


def _label_links(live: View, member_of: dict[str, str]) -> tuple[str, ...]:
    """Call a member's peer by the member's name, and add the end of its id only if the member has several."""
    links = live.links
    if not links.peers:
        return links.names
    peers_by_member = Counter(member_of.get(peer, "") for peer in links.peers)

    labels: list[str] = []
    for peer, short_id in zip(links.peers, links.names, strict=True):
        member = member_of.get(peer, "")
        if not member:
            labels.append(short_id)
        else:
            labels.append(member if peers_by_member[member] == 1 else f"{member} {short_id}")
    return tuple(labels)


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


def _unused_columns(live: View, names: dict[str, str], members: tuple[str, ...]) -> tuple[str, ...]:
    regions = [row for row in live.regions if row.name != UNPLACED]
    unused: list[str] = []
    if not names:
        unused.append("name")
    if not members:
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
