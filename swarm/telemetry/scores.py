"""States the limits of a peer's own scores, and puts a score into words."""

from swarm import events
from swarm.text.escaping import is_printable, printable

MAX_SERIES = 32
"""The most data sets, exams and metrics that one peer follows."""
MAX_NAME_CHARACTERS = 64
MAX_PIECES = 16
"""A trainer reports the means of at most this many pieces of a sample, and never the scores of more single examples."""
MAX_MAGNITUDE = 1e30
"""A larger score counts as not finite, so that no sum of scores overflows."""
REPLAY_PREFIX = "replay:"
"""Begins the name of the run's replay corpus among a peer's own data sets, one of which may have the same name."""


def is_valid_name(name: str) -> bool:
    """Return whether a text may name a score. It can still contain markup, so every display has to escape it."""
    return bool(name.strip()) and len(name) <= MAX_NAME_CHARACTERS and is_printable(name)


def title_of(score: events.BaseScored) -> str:
    """Return what was scored, such as "held-out loss on manuals (de)"."""
    prefix = {"loss": "held-out loss on ", "exam": "exam ", "metric": ""}[score.kind]
    language = f" ({score.language})" if score.language else ""
    return printable(f"{prefix}{score.name}{language}")


def describe_score(score: events.BaseScored) -> str:
    """Return one line with the score at the start and now, the change between them, and any decline from the best."""
    text = f"{title_of(score)}: {_format_value(score, score.start)} {_describe_round(score.start_round)}"
    if score.round == score.start_round:
        return text

    change = _format_change(score, score.value - score.start)
    if score.interval is not None:
        low, high = score.interval
        change += f", 95% interval {_format_change(score, low)} to {_format_change(score, high)}"
    text += f", {_format_value(score, score.value)} {_describe_round(score.round)} ({change})"
    if score.is_worse:
        text += f"; worse than {_format_value(score, score.best)} {_describe_round(score.best_round)}"
    return text


def _describe_round(round_number: int) -> str:
    return f"after round {round_number}" if round_number else "at the start"


def _format_value(score: events.BaseScored, value: float) -> str:
    if score.kind == "exam":
        return f"{value:.1%}"
    is_of_usual_size = 0.1 <= max(abs(score.start), abs(score.value)) < 100
    return f"{value:.3f}" if is_of_usual_size else f"{value:.4g}"


def _format_change(score: events.BaseScored, change: float) -> str:
    sign = "+" if change >= 0 else "-"
    return sign + _format_value(score, abs(change))
