"""Joins an observer's view with the figures of the public page, for `watch` and the dashboard. Pure."""

from dataclasses import astuple

from msgspec.structs import asdict, replace

from peers.tools.page.figures import Figures, Loss
from peers.tools.page.markup import Tile, tiles_of
from swarm.charter.rules import OPEN_MEMBER
from swarm.telemetry import warnings
from swarm.telemetry.facts import Facts, record_of
from swarm.telemetry.seen import Remark
from swarm.telemetry.view import UNPLACED, View, view

_MAX_FAILING = 8


class Overview(View, frozen=True, kw_only=True):
    unused: tuple[str, ...]
    """Columns and tables that this run has no use for."""
    state: str
    """As on the page. Like the fields below, it is empty without the page's figures."""
    names: dict[str, str]
    tiles: tuple[Tile, ...]
    curve: tuple[Loss, ...]


def overview(facts: Facts, figures: Figures | None, now_s: float) -> Overview:
    tiles, curve, credit = (tiles_of(figures), figures.curve, figures.credit) if figures else ((), (), ())
    # The alarm comes from the side that has read further, because old records would raise old alarms.
    if figures and curve and not any(record_of(facts, number) for number in facts.rounds if number > figures.round):
        alarm = Remark(subject="held-out loss", at=now_s, text=_alarm(figures))
        facts = replace(facts, remarks=facts.remarks | {alarm.subject: alarm})
    failing = [each.peer for each in credit if each.has_failed and each.is_training][:_MAX_FAILING]
    remarks = (Remark(subject=f"audits {peer}", at=now_s, text=warnings.failed_spot_checks(peer)) for peer in failing)
    facts = replace(facts, remarks=facts.remarks | {each.subject: each for each in remarks})
    seen = view(facts, now_s)
    names: dict[str, str] = {each.peer: each.name for each in credit if each.name and each.peer in facts.peers}
    uses = {
        "name": names,
        "member": len({row.member for row in seen.peers} - {"", OPEN_MEMBER}) > 1,
        "region regions inside across": sum(row.name != UNPLACED for row in seen.regions) > 1,
        "loss isolation sent refused": seen.totals.telling,
        "ε": seen.totals.epsilon is not None,
    }
    unused = tuple(word for words, is_used in uses.items() if not is_used for word in words.split())
    # The view counts the peers itself, and a run without shared text has no held-out loss.
    tiles, state = tiles[0 if curve else 1 : -1], figures.state if figures else ""
    return Overview(**asdict(seen), unused=unused, state=state, names=names, tiles=tiles, curve=curve)


def _alarm(figures: Figures) -> str:
    if figures.alarm:
        return warnings.loss_jumped(*astuple(figures.alarm))
    if better := figures.better:
        return warnings.earlier_was_better(better.round, better.loss).replace("warning:", warnings.ALARM)
    return warnings.loss_stalled(*astuple(figures.stall)) if figures.stall and not figures.is_over else ""
