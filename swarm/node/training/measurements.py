"""The trainer's side of a peer's own scores: checks each measurement, condenses it, and sends it to the node.

The node ends a trainer that sends too much (`control.py`). So a measurement travels as the means of a few pieces of its
sample, and the sender keeps within a share of the node's allowance.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

import msgspec

from swarm import events
from swarm.clock import pause_s, process_s
from swarm.node.training import control
from swarm.node.training.messages import FromTrainer, Measured, Warned, round_figure
from swarm.telemetry.scores import MAX_MAGNITUDE, MAX_NAME_CHARACTERS, MAX_PIECES, MAX_SERIES, is_valid_name
from swarm.text.escaping import printable

# The rest of the allowance is for reports of progress, updates and warnings.
_BURST_BYTES = control.BUDGET_BYTES * 5 // 8
_BYTES_PER_BASE = control.BUDGET_BYTES_PER_BASE // 2
_BYTES_PER_S = control.BUDGET_BYTES_PER_S // 4


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """A model's scores on the examples of one sample. `events.BaseScored` explains the fields that it has too."""

    name: str
    values: Sequence[float]
    """The score of each example, always in the same order."""
    weights: Sequence[int] = ()
    """The positive weight of each example in the mean, such as its number of tokens. By default, all are equal."""
    kind: events.ScoreKind = "metric"
    language: str = ""
    dataset: str = ""
    higher_is_better: bool = False
    sample: str = ""
    """A short digest of the examples. Scores are compared only while it stays the same."""


class MeasurementSender:
    """Sends measurements to the node, and warns of those that it has to leave out."""

    def __init__(self, send: Callable[[FromTrainer], None]) -> None:
        self._send_now = send
        self._series: set[tuple[str, str]] = set()
        self._warned_of: set[str] = set()
        self._left_bytes = float(_BURST_BYTES)
        self._refilled_s = process_s()

    @property
    def has_room(self) -> bool:
        """Whether the allowance has mostly recovered, so that further measurements are unlikely to wait for it."""
        self._refill()
        return self._left_bytes >= _BURST_BYTES * 3 / 4

    def on_base(self) -> None:
        """Add what the node allows for each base."""
        self._refill(_BYTES_PER_BASE)

    def on_stop(self) -> None:
        """Renew the whole allowance, as the node does when it asks for the last scores."""
        self._refill(_BURST_BYTES)

    def send(self, round_number: int, measurement: Measurement) -> None:
        """Send a measurement of the base after a round, or a warning that says why it is left out."""
        name = printable(measurement.name[:MAX_NAME_CHARACTERS])
        key = (measurement.kind, measurement.name)
        if not is_valid_name(measurement.name):
            rule = f"names must have 1 to {MAX_NAME_CHARACTERS} printable characters"
            self._warn_once("name", f'the score "{name}" is left out: {rule}')
            return
        if key not in self._series and len(self._series) >= MAX_SERIES:
            rule = f"a peer follows at most {MAX_SERIES}"
            self._warn_once("count", f'the score "{name}" and all further ones are left out: {rule}')
            return
        self._series.add(key)

        problem = _find_problem(measurement.values)
        if problem:
            self._warn_once(str(key), f'the score "{name}" of round {round_number} is left out: {problem}')
            return
        self._warned_of.discard(str(key))
        self._send(_condense(round_number, measurement))

    def _warn_once(self, subject: str, text: str) -> None:
        if subject not in self._warned_of:
            self._warned_of.add(subject)
            self._send(Warned(text))

    def _send(self, message: FromTrainer) -> None:
        self._refill()
        self._left_bytes -= len(msgspec.json.encode(message)) + len("\n")
        if self._left_bytes < 0:
            pause_s(-self._left_bytes / _BYTES_PER_S)
        self._send_now(message)

    def _refill(self, granted_bytes: int = 0) -> None:
        now_s = process_s()
        earned_bytes = (now_s - self._refilled_s) * _BYTES_PER_S
        self._left_bytes = min(_BURST_BYTES, self._left_bytes + earned_bytes + granted_bytes)
        self._refilled_s = now_s


def _find_problem(values: Sequence[float]) -> str:
    """Return why these values have no mean, or "" if they have one."""
    if not values:
        return "it has no examples"
    if not all(abs(value) <= MAX_MAGNITUDE for value in values):  # NaN fails every comparison
        return "it is NaN, infinite or not a number"
    return ""


def _condense(round_number: int, measurement: Measurement) -> Measured:
    """Return the message for a measurement, in which consecutive examples form pieces of about equal size."""
    values = measurement.values
    weights = measurement.weights or [1] * len(values)
    count = min(MAX_PIECES, len(values))
    bounds = [len(values) * index // count for index in range(count + 1)]
    pieces = [slice(start, stop) for start, stop in pairwise(bounds)]
    return Measured(
        round=round_number,
        name=measurement.name,
        kind=measurement.kind,
        language=measurement.language[:MAX_NAME_CHARACTERS],
        dataset=measurement.dataset,
        higher_is_better=measurement.higher_is_better,
        sample=measurement.sample,
        examples=len(values),
        pieces=tuple(round_figure(fmean(values[piece], weights[piece])) for piece in pieces),
        weights=tuple(sum(weights[piece]) for piece in pieces),
    )
