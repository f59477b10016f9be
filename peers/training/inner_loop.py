"""The built-in trainer's loop: batches, inner steps and progress reports.

A round begins and ends inside `optimizer.count_step`, which waits for the next Shared Base. Apart from that, only a
loss that is shown waits for the device.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from torch import Tensor

from peers.training.learning_rate import set_rate
from peers.training.step import InnerStep
from peers.training.waiting import Waiting
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Skipped, Warned

_LOOKED_EVERY_S = 0.5
"""Seconds between checks whether the device skipped steps."""


class SkippedSteps:
    """Reports the first, second, fourth, eighth skipped step and so on, so that reports stay rare."""

    def __init__(self, say: Callable[[int, int], None]) -> None:
        """`say` is called with the number of skipped steps, and the number in a row."""
        self._say = say
        self._total = 0
        self._in_a_row = 0

    def see(self, *, was_made: bool) -> None:
        """Call it after each inner step."""
        if was_made:
            self._in_a_row = 0
            return
        self._total += 1
        self._in_a_row += 1
        if self._total & (self._total - 1) == 0:
            self._say(self._total, self._in_a_row)


class Tokens(Protocol):
    """The source of tokens for steps."""

    def take(self, sequences: int) -> Tensor:
        """This process's share [b, L+1] of the next `sequences` sequences."""
        ...


class StateKeeper(Protocol):
    """Keeps the inner optimizer's state over restarts."""

    begins: str

    def keep(self, round_number: int, steps: int, *, is_last: bool = False) -> str: ...


def train_plainly(
    optimizer: SwarmOptimizer,
    step: InnerStep,
    feed: Tokens,
    end: TrainerEnd,
    kept: StateKeeper,
    at_base: Callable[[], None] = lambda: None,
) -> None:
    """Makes inner steps until the node has stopped. Calls `at_base` for each new base, before its first step.

    Raises:
        NoMemoryError: no step fits, although the device is all but free.
    """
    training, tell = step.training, step.tell
    optimizer.least_tokens = training.sequence_length

    def look() -> None:
        for was_made in step.updater.were_made():
            skipped.see(was_made=was_made)

    def keep() -> None:
        look()
        if cause := kept.keep(optimizer.round, optimizer.steps):
            tell(cause)

    def make_step(tokens_BL: Tensor) -> Tensor:
        set_rate(optimizer, training)
        return step(tokens_BL)

    skipped = SkippedSteps(lambda steps, in_a_row: end.send(Skipped(optimizer.round, steps, in_a_row)))
    waiting = Waiting(step.device, step.options.ranks, lambda text: end.send(Warned(text, holds_up=True)))
    optimizer.handed_over = keep
    tell("; ".join(filter(None, ("as this machine was found", kept.begins))))
    round_number, looked_s = 0, process_s()
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            at_base()
        tokens_BL = feed.take(_sequences_left(optimizer.tokens_left, training))
        if (nats := waiting.until_it_fits(partial(make_step, tokens_BL), optimizer.idle)) is None:
            return
        waiting.has_stepped = True
        optimizer.report(tokens=tokens_BL.shape[0] * (tokens_BL.shape[1] - 1), loss=nats)
        optimizer.count_step()
        if process_s() - looked_s > _LOOKED_EVERY_S:
            look()
            looked_s = process_s()
    if waiting.has_stepped:
        kept.keep(optimizer.round, optimizer.steps, is_last=True)  # the node is gone, and hears of no failure


def _sequences_left(tokens_left: int | None, training: Training) -> int:
    """Sequences in the next batch: fewer than the charter's only if the round has no time for more."""
    if tokens_left is None:
        return training.batch_size
    return max(1, min(training.batch_size, tokens_left // training.sequence_length))
