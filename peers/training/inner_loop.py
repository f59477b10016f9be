"""The built-in trainer's loop without differential privacy: batches, inner steps and progress reports.

`token_training.py` sets everything up and calls `run_inner_loop`. One round ends and the next begins inside
`optimizer.count_step`, which waits for the new Shared Base. Apart from that, the loop waits for the device only to read
a loss that is shown. The parameter `end` is the trainer's end of its link to the node.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from peers.training.attempts import MemoryWaiter
from peers.training.learning_rate import set_rate
from peers.training.state.whole import StateKeeper
from peers.training.step import InnerStep
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Busy, Idle, Skipped, Warned

_SHARE_EVERY_S = 5.0
"""The time between two reports of the share of the first step that is done."""
_SKIP_CHECK_INTERVAL_S = 0.5
"""The time between two checks of whether the device skipped steps."""
_TEXT_POLL_S = 0.5


class SkippedSteps:
    """Counts steps that were skipped for a gradient that is not finite. Reports the 1st, 2nd, 4th, 8th and so on."""

    def __init__(self, report: Callable[[int, int], None]) -> None:
        """`report` is called with the total number of skipped steps, and the number skipped in a row."""
        self._report = report
        self._total = 0
        self._in_a_row = 0

    def observe(self, *, was_made: bool) -> None:
        """Count the outcome of one inner step."""
        if was_made:
            self._in_a_row = 0
            return

        self._total += 1
        self._in_a_row += 1
        is_power_of_two = self._total.bit_count() == 1
        if is_power_of_two:
            self._report(self._total, self._in_a_row)


class Tokens(Protocol):
    """A source of tokens for steps."""

    def take(self, sequences: int) -> Tensor | None:
        """Return this process's share [b, L+1] of the next `sequences` sequences, or None while there is no text."""
        ...


def run_inner_loop(
    optimizer: SwarmOptimizer,
    step: InnerStep,
    feed: Tokens,
    end: TrainerEnd,
    keeper: StateKeeper,
    at_base: Callable[[], None] = lambda: None,
    between_steps: Callable[[], None] = lambda: None,
) -> None:
    """Make inner steps until the node has stopped.

    Args:
        keeper: Saves the inner optimizer's state for a restart.
        at_base: Called for each new Shared Base, before its first step.
        between_steps: Called before every step.

    Raises:
        NoMemoryError: No step fits, although the device is almost free.
    """
    training = step.training
    optimizer.least_tokens = training.sequence_length
    progress_hooks = _report_first_step_progress(step, end)
    skipped = SkippedSteps(lambda steps, in_a_row: end.send(Skipped(optimizer.round, steps, in_a_row)))
    waiter = MemoryWaiter(step.device, step.options.ranks, lambda text: end.send(Warned(text, holds_up=True)))

    def count_skipped_steps() -> None:
        for was_made in step.updater.pop_step_outcomes():
            skipped.observe(was_made=was_made)

    def save_state() -> None:
        count_skipped_steps()
        failure = keeper.save_if_due(optimizer.round, optimizer.steps)
        if failure:
            step.report(failure)

    def make_step(tokens_BL: Tensor) -> Tensor:
        set_rate(optimizer, training)
        return step(tokens_BL)

    optimizer.handed_over = save_state
    reason = "as this machine was found"
    if keeper.start_message:
        reason += f"; {keeper.start_message}"
    step.report(reason)

    round_number = 0
    had_text = True
    skips_checked_s = process_s()
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            # The node deletes the file for a retraining, but a save that was under way may have put it back.
            failure = keeper.remove_if_reset()
            if failure:
                step.report(failure)
            at_base()
        between_steps()

        tokens_BL = feed.take(_next_batch_size(optimizer.tokens_left, training))
        has_text = tokens_BL is not None
        if has_text != had_text:
            had_text = has_text
            _report_text(end, has_text=has_text)
        if tokens_BL is None:
            optimizer.idle(_TEXT_POLL_S)
            continue

        loss = waiter.retry_until_fits(partial(make_step, tokens_BL), optimizer.idle)
        if loss is None:
            return
        waiter.has_stepped = True
        while progress_hooks:
            progress_hooks.pop().remove()

        optimizer.report(tokens=tokens_BL.shape[0] * (tokens_BL.shape[1] - 1), loss=loss)
        optimizer.count_step()
        if process_s() - skips_checked_s > _SKIP_CHECK_INTERVAL_S:
            count_skipped_steps()
            skips_checked_s = process_s()

    if waiter.has_stepped:
        keeper.save_if_due(
            optimizer.round, optimizer.steps, is_last=True
        )  # the node is gone, so a failure is not reported


def _report_text(end: TrainerEnd, *, has_text: bool) -> None:
    """Tell the node that the text has run out or is back. New text needs a record, which must not wait for steps."""
    end.send(Idle(is_idle=not has_text))
    if not has_text:
        end.send(Busy("the trainer waits until the run provides other text"))


def _report_first_step_progress(step: InnerStep, end: TrainerEnd) -> list[RemovableHandle]:
    """Install hooks that report the progress of a CPU's first step, which may take minutes, and return them."""
    # An accelerator lags behind such hooks, so it gets none.
    is_on_cpu = step.device.kind == "cpu"
    weights = [parameter for parameter in step.model.parameters() if parameter.requires_grad and is_on_cpu]
    share_done = 0.0
    reported_s = process_s()

    def count_gradient(_: Tensor) -> None:
        nonlocal share_done, reported_s
        passes = math.ceil(step.rows / step.accumulator.micro_batch)
        share_done = min(0.99, share_done + 1 / len(weights) / passes)
        if process_s() - reported_s > _SHARE_EVERY_S:
            reported_s = process_s()
            with suppress(NetworkError):  # the node may have sent `Stop` and ended
                end.send(Busy(f"training: the first step has {share_done:.0%} of its gradients", share_done))

    return [weight.register_post_accumulate_grad_hook(count_gradient) for weight in weights]


def _next_batch_size(tokens_left: int | None, training: Training) -> int:
    """Return the sequences of the next batch, which are fewer than the charter's only if the round lacks the time."""
    if tokens_left is None:
        return training.batch_size
    return max(1, min(training.batch_size, tokens_left // training.sequence_length))
