"""Draws a small chart with a scale for `tapestry watch`."""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from textual.app import ComposeResult
from textual.containers import Horizontal, Vertical
from textual.widgets import Sparkline, Static

_HEIGHT = 3
_MAX_SAMPLES = 400


class Chart(Vertical):
    """A curve over rounds, with its highest and lowest value on the left, and its title and rounds above."""

    DEFAULT_CSS = f"""
    Chart {{ width: 1fr; height: {_HEIGHT + 1}; padding: 0 1; }}
    Chart Static {{ color: $text-muted; }}
    Chart .caption {{ height: 1; }}
    Chart .scale {{ width: auto; height: {_HEIGHT}; text-align: right; margin-right: 1; }}
    Chart Sparkline {{ width: 1fr; height: {_HEIGHT}; }}
    """

    def compose(self) -> ComposeResult:
        yield Static(classes="caption")
        with Horizontal():
            yield Static(classes="scale")
            yield Sparkline([])

    def draw(self, title: str, points: Sequence[tuple[int, float]], format_value: Callable[[float], str]) -> None:
        """Show pairs of a round and a value, or hide the chart if there are none."""
        self.display = bool(points)
        if not points:
            return
        values = evenly_spaced(points)
        first_round, _ = points[0]
        last_round, last_value = points[-1]
        caption = f"{title} {format_value(last_value)}, rounds {first_round:,} to {last_round:,}"
        self.query_one(".caption", Static).update(caption)
        line_breaks = "\n" * (_HEIGHT - 1)
        self.query_one(".scale", Static).update(f"{format_value(max(values))}{line_breaks}{format_value(min(values))}")
        self.query_one(Sparkline).data = values


def evenly_spaced(points: Sequence[tuple[int, float]]) -> list[float]:
    """Return the latest value at evenly spaced rounds, because the rounds that have one are not."""
    rounds = [number for number, _ in points]
    span = rounds[-1] - rounds[0]
    if not span:
        return [points[-1][1]]
    steps = min(span, _MAX_SAMPLES)
    indices = (bisect_right(rounds, rounds[0] + span * step // steps) - 1 for step in range(steps + 1))
    return [points[index][1] for index in indices]
