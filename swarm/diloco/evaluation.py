"""Decides when a trainer scores the Shared Base on its own data, and runs the functions that do so.

An *evaluation* is a function that returns measurements of a model. It runs for the first base and for the last. In
between it runs at the user's interval, or else as often as its share of the trainer's time allows. It then prefers
round numbers that are multiples of a power of two, so that members with different speeds still score the same bases.

The evaluation whose loss goes into the run's records has a share of its own, because the run's alarms wait for it.

A round averages one fragment of the model, and a *pass* is one round for each fragment. Intervals count whole passes.
"""

import math
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from swarm.chain.participant import MAX_HELD_OUT_AGE
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.measurements import Measurement as Measurement
from swarm.node.training.measurements import MeasurementSender
from swarm.node.training.messages import Evaluated, FromTrainer

TIME_SHARE = 0.015
"""The share of a trainer's time for all evaluations without an interval. This leaves some of 2 % for the last base."""
MAX_TIME_SHARE = 0.02
"""The same share over the whole training. The first and the last score count too, which matters in a short run."""
RECORDED_TIME_SHARE = 0.02
"""The share of a trainer's time for the loss in the records."""
MAX_RECORDED_GAP_PASSES = 4
"""That loss is scored at least this often, whatever it costs, because an alarm may need seven scores."""

Evaluation = Callable[[nn.Module], Iterable[Measurement]]


@dataclass
class _Scheduled:
    """An evaluation, with its last run."""

    evaluate: Evaluation
    every_rounds: int | None
    is_recorded: bool = False
    round: int | None = None
    """The round of the base that it has last scored, or None if the run has gone back since."""
    duration_s: float = 0.0
    ended_s: float = 0.0
    added_s: float = 0.0
    total_s: float = 0.0
    """The duration of all its runs together."""


class Evaluations:
    """A trainer's evaluations. All ranks make the same calls, with the number of the round that produced the base."""

    def __init__(
        self, load_base: Callable[[], AbstractContextManager[nn.Module]], end: TrainerEnd, ranks: Ranks, fragments: int
    ) -> None:
        """`load_base` returns a context in which the model holds the newest Shared Base."""
        self._load_base = load_base
        self._end = end
        self._ranks = ranks
        self._fragments = fragments
        self._sender = MeasurementSender(self._send)
        self._scheduled: list[_Scheduled] = []
        self._new: list[_Scheduled] = []
        """The evaluations that have yet to score their first base."""
        self._seen_round = -1

    def add(self, evaluate: Evaluation, every_rounds: int | None, *, is_recorded: bool = False) -> None:
        """Add an evaluation, which `run_new` then runs for the first time. One that was added before begins anew."""
        self._scheduled = [each for each in self._scheduled if each.evaluate != evaluate]
        self._new = [each for each in self._new if each.evaluate != evaluate]
        self._new.append(_Scheduled(evaluate, every_rounds, is_recorded, added_s=process_s()))

    @property
    def has_new(self) -> bool:
        return bool(self._new)

    def run_new(self, round_number: int) -> None:
        """Run the evaluations that have just been added. One that raises an exception is not kept."""
        while self._new:
            scheduled = self._new.pop(0)
            self._run([scheduled], round_number)
            self._scheduled.append(scheduled)

    def on_rollback(self) -> None:
        """Make all evaluations due, because their last scores may be of a base that the run has abandoned."""
        self._seen_round = -1
        for scheduled in self._scheduled:
            scheduled.round = None

    def run_due(self, round_number: int) -> bool:
        """Run the evaluations that are due if the base is a new one, and return whether there were any."""
        if round_number == self._seen_round:
            return False
        self._sender.on_base()
        # Clocks differ between ranks, so the first one decides.
        due = [each for each in self._scheduled if self._ranks.broadcast(self._is_due(each, round_number))]
        self._seen_round = round_number
        self._run(due, round_number)
        return bool(due)

    def run_for_last_record(self, round_number: int) -> None:
        """Score the final model for the run's last record, with the recorded evaluation and those of every round."""
        self._seen_round = round_number
        self._run([each for each in self._scheduled if each.is_recorded or each.every_rounds == 1], round_number)

    def run_all(self, round_number: int) -> None:
        """Run all evaluations that have not scored this base yet."""
        self._run([each for each in self._scheduled if each.round != round_number], round_number)

    def answer_stop(self, round_number: int) -> None:
        """Score the last base for a node that waits for that before it ends."""
        self._sender.on_stop()
        self.run_all(round_number)
        self._send(Evaluated())

    def _is_due(self, scheduled: _Scheduled, round_number: int) -> bool:
        if scheduled.round is None:
            return True
        current_pass = round_number // self._fragments
        scored_pass = scheduled.round // self._fragments
        if current_pass == scored_pass or not self._sender.has_room:
            return False
        if scheduled.every_rounds is not None:
            every_passes = math.ceil(scheduled.every_rounds / self._fragments)
            return _reaches_multiple(scored_pass, current_pass, every_passes)

        now_s = process_s()
        is_preferred = is_aligned(scored_pass, self._seen_round // self._fragments, current_pass)
        if scheduled.is_recorded:
            is_affordable = scheduled.duration_s <= RECORDED_TIME_SHARE * (now_s - scheduled.ended_s)
            is_expiring = round_number - scheduled.round >= MAX_HELD_OUT_AGE
            is_overdue = _reaches_multiple(scored_pass, current_pass, MAX_RECORDED_GAP_PASSES)
            return (is_affordable and is_preferred) or is_overdue or is_expiring

        sharers = sum(each.every_rounds is None and not each.is_recorded for each in self._scheduled)
        if scheduled.duration_s > TIME_SHARE / sharers * (now_s - scheduled.ended_s):
            return False
        # The training may end at any time, so there must be room for this score and for the last one.
        if scheduled.total_s + 2 * scheduled.duration_s > MAX_TIME_SHARE / sharers * (now_s - scheduled.added_s):
            return False
        return is_preferred

    def _run(self, evaluations: Sequence[_Scheduled], round_number: int) -> None:
        for scheduled in evaluations:
            began_s = process_s()
            with self._load_base() as model, _evaluation_mode(model):
                measurements = list(scheduled.evaluate(model))
            if self._ranks.is_first:
                for measurement in measurements:
                    self._sender.send(round_number, measurement)
            scheduled.round = round_number
            scheduled.ended_s = process_s()
            scheduled.duration_s = scheduled.ended_s - began_s
            scheduled.total_s += scheduled.duration_s

    def _send(self, message: FromTrainer) -> None:
        # The node may have sent `Stop` and ended meanwhile. If it has ended otherwise, the next read raises.
        with suppress(NetworkError):
            self._end.send(message)


def is_aligned(scored_pass: int, previous_pass: int, current_pass: int) -> bool:
    """Return whether a new base reaches a multiple of the largest power of two within the gap since the last score.

    Args:
        scored_pass: The pass of the last score, which is before `current_pass`.
        previous_pass: The pass of the base before the new one.
    """
    power_of_two = 2 ** math.floor(math.log2(current_pass - scored_pass))
    return _reaches_multiple(previous_pass, current_pass, power_of_two)


def _reaches_multiple(earlier: int, current: int, divisor: int) -> bool:
    """Return whether a multiple lies after `earlier` and up to `current`. A slow trainer does not get every base."""
    return current // divisor > earlier // divisor


@contextmanager
def _evaluation_mode(model: nn.Module) -> Generator[None]:
    """Turn off dropout and gradients. Each module then gets its own mode back, since a loop may keep some frozen."""
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        # A data loader draws random numbers, and the loop's own must not depend on when scoring is due.
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            yield
    finally:
        for module, was_training in modes.items():
            module.training = was_training


def read_metrics(metrics: Any, *, higher_is_better: bool | Collection[str]) -> Iterator[Measurement]:
    """Yield a measurement for each metric that a user's function has returned.

    Raises:
        TypeError: That is not a mapping.
    """
    if not isinstance(metrics, Mapping):
        raise TypeError(f'the function of add_metrics must return a dict such as {{"loss": 2.5}}, not {type(metrics)}')
    if isinstance(higher_is_better, str):
        higher_is_better = [higher_is_better]

    named: dict[object, Any] = {**metrics}
    for name, value in named.items():
        try:
            # Apple's GPUs have no float64, and give garbage if a tensor is converted in the same copy that moves it.
            on_cpu = value.detach().cpu() if isinstance(value, torch.Tensor) else value
            values_N = torch.as_tensor(on_cpu, dtype=torch.float64, device="cpu").flatten()
        except TypeError, ValueError, RuntimeError:
            values_N = torch.tensor([math.nan])  # such as None for an undefined metric, which must not end the training
        is_higher_better = higher_is_better if isinstance(higher_is_better, bool) else name in higher_is_better
        yield Measurement(name=str(name), values=values_N.numpy().tolist(), higher_is_better=is_higher_better)
