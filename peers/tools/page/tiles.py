"""Formats a run's headline figures, the *tiles* atop its public page, `tapestry watch` and the dashboard."""

import math
from typing import NamedTuple

from peers.terminal.figures import (
    format_count,
    format_date,
    format_percent,
    format_short_number,
)
from peers.tools.page.figures import Figures

_DAY_S = 86_400


class Tile(NamedTuple):
    """One headline figure. The dashboard's script receives it as an array, so the order of the fields matters."""

    label: str
    value: str
    remark: str
    done_share: float | None = None
    """How full its progress bar is, or None if it has none."""


def tiles_of(figures: Figures) -> tuple[Tile, ...]:
    """Return the headline figures for loss, tokens, time and peers, which `watch` and the dashboard show too."""
    peers_tile = Tile("Peers", f"{figures.peers:,}", f"{figures.training:,} training now")
    return _loss_tile(figures), _tokens_tile(figures), _time_tile(figures), peers_tile


def _loss_tile(figures: Figures) -> Tile:
    if figures.loss is None:
        return Tile("Held-out loss", "\N{EN DASH}", "none on record")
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
    if not figures.planned_tokens:
        return Tile("Tokens", tokens, f"in {format_count(figures.round, 'round')}")
    share = figures.tokens / figures.planned_tokens
    return Tile("Tokens", tokens, f"{format_percent(share)} of {format_short_number(figures.planned_tokens)}", share)


def _time_tile(figures: Figures) -> Tile:
    planned_s = figures.expires - figures.created
    # The last second still belongs to the last day.
    elapsed_s = min(max(0, figures.updated - figures.created), planned_s - 1)
    if figures.is_over:
        return Tile("Rounds", f"{figures.round:,}", f"since {format_date(figures.created)}")
    day = elapsed_s // _DAY_S + 1
    planned_days = math.ceil(planned_s / _DAY_S)
    return Tile("Day", f"{day:,}", f"of {planned_days:,}, to {format_date(figures.expires)}", elapsed_s / planned_s)
