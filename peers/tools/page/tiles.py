"""Formats a run's headline figures, the *tiles* atop its public page, `tapestry watch` and the dashboard."""

import math
from typing import NamedTuple

from peers.terminal.figures import (
    format_count,
    format_date,
    format_duration,
    format_percent,
    format_short_number,
)
from peers.tools.page.figures import Figures

_DAY_S = 86_400
_UNKNOWN = "\N{EN DASH}"
_MIN_PLAN_DAYS = 2
"""A shorter plan shows the time that is left instead of the day."""


class Tile(NamedTuple):
    """One headline figure. The dashboard's script receives it as an array, so the order of the fields matters."""

    label: str
    value: str
    remark: str
    done_share: float | None = None
    """How full its progress bar is, or None if it has none."""


def tiles_of(figures: Figures) -> tuple[Tile, ...]:
    """Return the headline figures of the page: those of the run's progress, and its peers."""
    peers_tile = Tile("Peers", f"{figures.peers:,}", f"{figures.training:,} training now")
    return *progress_tiles(figures), peers_tile


def progress_tiles(figures: Figures) -> tuple[Tile, ...]:
    """Return the headline figures for loss, tokens and time, which `watch` and the dashboard show too."""
    loss_tiles = (_loss_tile(figures),) if figures.curve else ()  # a run without shared text has no held-out loss
    return *loss_tiles, _tokens_tile(figures), _time_tile(figures)


def _loss_tile(figures: Figures) -> Tile:
    loss = f"{figures.loss:.3f}"
    first = figures.curve[0]
    last = figures.curve[-1]
    if not figures.is_loss_old:
        return Tile("Held-out loss", loss, f"in round {last.round:,}, from {first.loss:.3f} in round {first.round:,}")

    if figures.is_over:
        reason = "the final model has no score. Get one with: tapestry eval INVITE --text DIR"
    else:
        reason = f"the run is at round {figures.round:,}"
    return Tile("Old held-out loss", loss, f"in round {last.round:,}; {reason}")


def _tokens_tile(figures: Figures) -> Tile:
    tokens = format_short_number(figures.tokens)
    if figures.planned_rounds and not figures.planned_tokens and figures.round <= figures.planned_rounds:
        share = figures.round / figures.planned_rounds
        return Tile("Tokens", tokens, f"in {figures.round:,} of {format_count(figures.planned_rounds, 'round')}", share)
    if not figures.planned_tokens:
        return Tile("Tokens", tokens, f"in {format_count(figures.round, 'round')}")
    share = figures.tokens / figures.planned_tokens
    return Tile("Tokens", tokens, f"{format_percent(share)} of {format_short_number(figures.planned_tokens)}", share)


def _time_tile(figures: Figures) -> Tile:
    """Show the length of the plan. Only a run without one, or with too long a one, lasts until its charter expires."""
    if figures.is_over:
        return Tile("Rounds", f"{figures.round:,}", f"since {format_date(figures.created)}")
    if not (figures.planned_tokens or figures.planned_rounds):
        return _day_tile(figures, figures.expires)
    if figures.remaining_s == 0:
        return Tile("Time left", "none", "the plan is complete")
    if figures.remaining_s is None or figures.state != "training":
        remark = "the pace is not known" if figures.state == "training" else "unknown while no rounds are made"
        return Tile("Time left", _UNKNOWN, remark)

    end = min(figures.updated + figures.remaining_s, figures.expires)
    if end - figures.created < _MIN_PLAN_DAYS * _DAY_S or end - figures.updated < _DAY_S:
        return Tile("Time left", format_duration(end - figures.updated), "at the present pace")
    return _day_tile(figures, end)


def _day_tile(figures: Figures, end: int) -> Tile:
    planned_s = end - figures.created
    # The last second still belongs to the last day.
    elapsed_s = min(max(0, figures.updated - figures.created), planned_s - 1)
    day = elapsed_s // _DAY_S + 1
    planned_days = math.ceil(planned_s / _DAY_S)
    return Tile("Day", f"{day:,}", f"of {planned_days:,}, to {format_date(end)}", elapsed_s / planned_s)
