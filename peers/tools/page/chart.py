"""Draws the chart of a run's held-out loss over its tokens, as inline SVG for the public page.

Labels are positioned in percentages and only the lines are stretched, so one drawing fits every width. A *rollback* is
a return to an earlier round. It appears as a vertical line, beside the part of the curve that was given up.
"""

import math
from collections.abc import Sequence

from peers.terminal.figures import (
    format_short_number,
)
from peers.tools.page.figures import Figures, Loss

_LOG_AXIS_RATIO = 2.5
"""Losses further apart than this factor get a logarithmic axis, on which their long tail can still be read."""
_LOG_TICK_DIGITS = (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8)
_MAX_LOG_TICKS = 8
_MAX_LOSS_FACTOR = 2.0
"""The axis ends at this multiple of the first loss, so that a ruined model does not flatten the rest of the curve."""
_MIN_LOSS = 1e-3
_AXIS_MARGIN = 0.06
"""The space above and below the curve, as a share of its height."""
_MIN_AXIS_MARGIN = 0.01
"""Keeps the axis of a flat curve from having no extent."""
_MAX_LOSS_STEPS = 6
_MAX_TOKEN_STEPS = 5.5
_MIN_TOKEN_RANGE = 6
"""With a smaller range, the ticks would fall between whole numbers of tokens."""


class _Axes:
    """Maps tokens and losses to coordinates of the chart, in per cent from the top left."""

    def __init__(self, figures: Figures) -> None:
        points = list(figures.curve)
        for rollback in figures.rollbacks:
            points += rollback.lost_curve
        self.max_tokens = max(1, figures.tokens, *(point.tokens for point in points))

        losses = [max(point.loss, _MIN_LOSS) for point in points]
        low = min(losses)
        high = min(max(losses), _MAX_LOSS_FACTOR * losses[0])
        self.is_log = high > _LOG_AXIS_RATIO * low
        margin = max(_AXIS_MARGIN * (self._scale(high) - self._scale(low)), _MIN_AXIS_MARGIN)
        self._bottom = self._scale(low) - margin
        self._top = self._scale(high) + margin

    def x(self, tokens: float) -> float:
        return round(100 * tokens / self.max_tokens, 2)

    def y(self, loss: float) -> float:
        return round(max(0.0, 100 * (self._top - self._scale(loss)) / (self._top - self._bottom)), 2)

    def loss_ticks(self) -> list[float]:
        """Return the losses that get a label and a grid line."""
        if not self.is_log:
            return _linear_ticks(max(0.0, self._bottom), self._top, _MAX_LOSS_STEPS)
        candidates = [digit * 10.0**power for power in range(-3, 4) for digit in _LOG_TICK_DIGITS]
        visible = [loss for loss in candidates if self._bottom <= self._scale(loss) <= self._top]
        stride = math.ceil(len(visible) / _MAX_LOG_TICKS)
        return visible[::stride]

    def path(self, points: Sequence[Loss]) -> str:
        """Return the data of an SVG path through these points."""
        return "M" + "L".join(f"{self.x(point.tokens):g} {self.y(point.loss):g}" for point in points)

    def _scale(self, loss: float) -> float:
        return math.log(max(loss, _MIN_LOSS)) if self.is_log else loss


def _linear_ticks(low: float, high: float, max_steps: float) -> list[float]:
    """Return evenly spaced round numbers that divide the range into at most `max_steps` steps."""
    step = _round_step(high - low, max_steps)
    return [step * number for number in range(math.ceil(low / step), math.floor(high / step) + 1)]


def _round_step(extent: float, max_steps: float) -> float:
    """Return the smallest step of 1, 2 or 5 times a power of ten, of which `max_steps` cover the extent."""
    power = math.floor(math.log10(extent / max_steps))
    while True:
        for digit in (1, 2, 5):
            step = digit * 10.0**power
            if step * max_steps >= extent:
                return step
        power += 1


def chart(figures: Figures) -> str:
    """Draw the curve of the held-out loss, which must have at least one point, with its rollbacks."""
    axes = _Axes(figures)
    first = figures.curve[0]
    last = figures.curve[-1]
    scale = ", on a logarithmic axis" if axes.is_log else ""
    title = f"Held-out loss from {first.loss:.2f} in round {first.round:,} to {last.loss:.2f} in round {last.round:,}"
    parts = [f"<title>{title}{scale}</title>"]

    for loss in axes.loss_ticks():
        y = f"{axes.y(loss):g}%"
        parts.append(f'<line class="grid" x2="100%" y1="{y}" y2="{y}"/>')
        parts.append(f'<text x="-8" y="{y}" class="left">{loss:.4g}</text>')
    for tokens in _linear_ticks(0, max(axes.max_tokens, _MIN_TOKEN_RANGE), _MAX_TOKEN_STEPS):
        if tokens <= axes.max_tokens:
            label = format_short_number(tokens)
            parts.append(f'<text x="{axes.x(tokens):g}%" y="100%" dy="20" class="below">{label}</text>')

    curve = axes.path(figures.curve)
    lost_curves = "".join(axes.path(rollback.lost_curve) for rollback in figures.rollbacks if rollback.lost_curve)
    parts += [
        '<svg viewBox="0 0 100 100" preserveAspectRatio="none">',
        f'<path class="area" d="{curve}V100H{axes.x(first.tokens):g}Z"/>',
        f'<path class="lost" d="{lost_curves}"/>' if lost_curves else "",
        f'<path class="line" d="{curve}"/></svg><line class="axis" x2="100%" y1="100%" y2="100%"/>',
    ]
    for rollback in figures.rollbacks:
        x = f"{axes.x(rollback.tokens):g}%"
        parts.append(f'<line class="rollback" x1="{x}" x2="{x}" y2="100%"/>')
    css_class = "end alarming" if figures.alarm else "end"
    parts.append(f'<circle class="{css_class}" cx="{axes.x(last.tokens):g}%" cy="{axes.y(last.loss):g}%" r="4.5"/>')
    return f'<div class="chart"><svg role="img">{"".join(parts)}</svg></div>'
