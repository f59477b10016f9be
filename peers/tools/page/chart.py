"""Draws the held-out loss over tokens as SVG.

Labels stand at percentages, and only the lines are stretched. So one drawing fits every width without a script.
"""

import math
from collections.abc import Sequence
from itertools import count

from peers.tools.page.figures import Figures, Loss
from peers.tools.page.words import short

_LOG_FROM = 2.5
"""Losses further apart than this factor get a logarithmic axis, on which their long tail can still be read."""
_LOG_STEPS = (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8)
_HIGHEST = 2.0
"""The axis ends at so many times the first loss: a ruined model must not flatten the rest of the curve."""
_LEAST_LOSS = 1e-3
_MARGIN = 0.06


class _Axes:
    """Places tokens and losses, in per cent from the top left."""

    def __init__(self, figures: Figures) -> None:
        points = [*figures.curve, *(point for each in figures.rollbacks for point in each.lost_curve)]
        losses = [max(point.loss, _LEAST_LOSS) for point in points]
        self.tokens = max(1, figures.tokens, *(point.tokens for point in points))
        low, high = min(losses), min(max(losses), _HIGHEST * losses[0])
        self.is_log = high > _LOG_FROM * low
        margin = max(_MARGIN * (self._scaled(high) - self._scaled(low)), 0.01)
        self._low, self._high = self._scaled(low) - margin, self._scaled(high) + margin

    def x(self, tokens: float) -> float:
        return round(100 * tokens / self.tokens, 2)

    def y(self, loss: float) -> float:
        return round(max(0.0, 100 * (self._high - self._scaled(loss)) / (self._high - self._low)), 2)

    def loss_ticks(self) -> list[float]:
        if not self.is_log:
            return _ticks(max(0.0, self._low), self._high, 6)
        steps = (step * 10.0**power for power in range(-3, 4) for step in _LOG_STEPS)
        found = [loss for loss in steps if self._low <= self._scaled(loss) <= self._high]
        return found[:: -(-len(found) // 8)]

    def line(self, points: Sequence[Loss]) -> str:
        return "M" + "L".join(f"{self.x(point.tokens):g} {self.y(point.loss):g}" for point in points)

    def _scaled(self, loss: float) -> float:
        return math.log(max(loss, _LEAST_LOSS)) if self.is_log else loss


def _ticks(low: float, high: float, most: float) -> list[float]:
    """Round numbers from `low` to `high`, at most `most` steps apart."""
    first = math.floor(math.log10((high - low) / most))
    step = next(
        step for power in count(first) for digit in (1, 2, 5) if (step := digit * 10.0**power) * most >= high - low
    )
    return [step * number for number in range(math.ceil(low / step), math.floor(high / step) + 1)]


def chart(figures: Figures) -> str:
    """The drawing of a curve with at least one point."""
    axes, first, last = _Axes(figures), figures.curve[0], figures.curve[-1]
    scale = ", on a logarithmic axis" if axes.is_log else ""
    parts = [
        f"<title>Held-out loss from {first.loss:.2f} to {last.loss:.2f} in {short(last.tokens)} tokens{scale}</title>"
    ]
    for loss in axes.loss_ticks():
        y = f"{axes.y(loss):g}%"
        parts.append(
            f'<line class="grid" x2="100%" y1="{y}" y2="{y}"/><text x="-8" y="{y}" class="left">{loss:.4g}</text>'
        )
    for tokens in _ticks(0, max(axes.tokens, 6), 5.5):
        if tokens <= axes.tokens:
            parts.append(f'<text x="{axes.x(tokens):g}%" y="100%" dy="20" class="below">{short(tokens)}</text>')
    line = axes.line(figures.curve)
    lost = "".join(axes.line(each.lost_curve) for each in figures.rollbacks if each.lost_curve)
    parts += [
        '<svg viewBox="0 0 100 100" preserveAspectRatio="none">',
        f'<path class="area" d="{line}V100H{axes.x(first.tokens):g}Z"/>',
        f'<path class="lost" d="{lost}"/>' if lost else "",
        f'<path class="line" d="{line}"/></svg><line class="axis" x2="100%" y1="100%" y2="100%"/>',
    ]
    for each in figures.rollbacks:
        x = f"{axes.x(each.tokens):g}%"
        parts.append(f'<line class="rollback" x1="{x}" x2="{x}" y2="100%"/>')
    look = "end alarming" if figures.alarm else "end"
    parts.append(f'<circle class="{look}" cx="{axes.x(last.tokens):g}%" cy="{axes.y(last.loss):g}%" r="4.5"/>')
    return f'<div class="chart"><svg role="img">{"".join(parts)}</svg></div>'
