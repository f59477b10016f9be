"""Draws the members' scoreboard as a table for `tapestry watch`, with a small curve in each row."""

from bisect import bisect_right
from collections.abc import Sequence

from rich.text import Text

from swarm.telemetry.scoreboard import ScoreRow

SCORE_COLUMNS = ("member", "score", "trend", "curve", "start", "now", "change (95 %)", "rounds", "best round")
_TREND_STYLES = {"better": "green", "worse": "bold red", "past its best": "yellow", "unclear": "dim"}
_BARS = "▁▂▃▄▅▆▇█"
_CURVE_CELLS = 12
_MAX_TITLE_CELLS = 40
_MAX_ROWS = 256


def score_table(scores: Sequence[ScoreRow]) -> list[list[Text]]:
    """Return the table's rows, with their cells in the order of `SCORE_COLUMNS`."""
    rows = [_score_cells(score) for score in scores[:_MAX_ROWS]]
    if len(scores) > _MAX_ROWS:
        last_row = [Text() for _ in SCORE_COLUMNS]
        last_row[SCORE_COLUMNS.index("score")] = Text(f"{len(scores) - _MAX_ROWS:,} more with --json")
        rows.append(last_row)
    return rows


def _score_cells(score: ScoreRow) -> list[Text]:
    title = Text(f"{score.name} ({score.language})" if score.language else score.name)
    title.truncate(_MAX_TITLE_CELLS, overflow="ellipsis")
    change = f"{score.now - score.start:+.3f}"
    if score.interval is not None:
        low, high = score.interval
        change += f" ± {(high - low) / 2:.3f}"

    style = _TREND_STYLES[score.trend]
    words = [Text(score.label), title, Text(score.trend, style), Text(_sparkline(score), style)]
    rounds = f"{score.start_round} to {score.round}"
    figures = [f"{score.start:.3f}", f"{score.now:.3f}", change, rounds, str(score.best_round)]
    return words + [Text(figure, justify="right") for figure in figures]


def _sparkline(score: ScoreRow) -> str:
    """Draw a curve at evenly spaced rounds, because the rounds that were scored are not."""
    rounds = [number for number, _ in score.curve]
    values = [value for _, value in score.curve]
    lowest = min(values)
    span = max(values) - lowest or 1.0

    bars: list[str] = []
    for cell in range(_CURVE_CELLS):
        number = score.start_round + (score.round - score.start_round) * cell // (_CURVE_CELLS - 1)
        value = values[bisect_right(rounds, number) - 1]
        bars.append(_BARS[round((value - lowest) / span * (len(_BARS) - 1))])
    return "".join(bars)
