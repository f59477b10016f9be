"""The built-in trainer's loop: batches, gradients, inner steps and progress reports.

A round begins and ends inside `optimizer.step`, which waits for the next Shared Base. Apart from that, only a loss that
is shown waits for the device.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from torch import Tensor

from peers.machine.accelerator import Device
from peers.machine.needs import cpu_micro_batch
from peers.models.loss import Loss
from peers.training.accumulation import Accumulator
from peers.training.learning_rate import set_rate
from peers.training.parallel import Smaller, offered
from peers.training.skipped_steps import SkippedSteps
from swarm import events
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE, Ranks
from swarm.node.link import TrainerEnd
from swarm.node.messages import SetUp, Skipped

_LOOKED_EVERY_S = 0.5
"""Seconds between checks whether the device skipped steps."""


class Tokens(Protocol):
    """The source of tokens for steps."""

    def take(self, sequences: int) -> Tensor:
        """This process's share [b, L+1] of the next `sequences` sequences."""
        ...


class Kept(Protocol):
    """Keeps the inner optimizer's state over restarts."""

    begins: str

    def keep(self, round_number: int, steps: int) -> str: ...


def accumulator_for(
    model: Any,
    loss: Loss,
    device: Device,
    training: Training,
    end: TrainerEnd,
    ranks: Ranks = ALONE,
    smaller: Smaller | None = None,
) -> Accumulator:
    """An accumulator for the charter's batches. It tells the node when it has to use smaller micro-batches.

    Args:
        training: its batch size is this process's share of each batch.
        smaller: given if each rank has only a part of the model.
    """
    count, rows = ranks.count, training.batch_size
    if count > 1:
        device = replace(device, name=f"{count} x {device.name}")
    has = "" if count == 1 else f", each of {count} ranks with {'all' if smaller is None else 'a part'} of the model"
    if resting := offered()[1] - count:
        has += f"; {resting} more devices rest: a batch of {count * rows} cannot be shared evenly with them"

    def set_up(micro_batch: int, reason: str) -> None:
        end.send(SetUp(as_set_up(device, made.precision, micro_batch, count * rows, reason + has)))

    most = cpu_micro_batch(training) if device.kind == "cpu" else rows
    made = Accumulator(
        model,
        loss,
        device,
        most if smaller is None else smaller.or_all(most),
        set_up,
        max_grad_norm=training.recipe.max_grad_norm,
        ranks=ranks,
        smaller=smaller,
    )
    return made


def train_plainly(
    optimizer: SwarmOptimizer,
    accumulator: Accumulator,
    feed: Tokens,
    end: TrainerEnd,
    training: Training,
    kept: Kept,
    at_base: Callable[[], None] = lambda: None,
) -> None:
    """Makes inner steps until the node has stopped. Calls `at_base` for each new base, before its first step."""
    optimizer.least_tokens = training.sequence_length

    def look() -> None:
        for was_made in accumulator.were_made():
            skipped.see(was_made=was_made)

    def keep() -> None:
        look()
        if cause := kept.keep(optimizer.round, optimizer.steps):
            accumulator.tell(cause)

    skipped = SkippedSteps(lambda steps, in_a_row: end.send(Skipped(optimizer.round, steps, in_a_row)))
    optimizer.handed_over = keep
    accumulator.tell("; ".join(filter(None, ("as this machine was found", kept.begins))))
    round_number, looked_s = 0, process_s()
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            at_base()
        tokens_BL = feed.take(_sequences_left(optimizer.tokens_left, training))
        nats = accumulator.backward(tokens_BL)
        optimizer.report(tokens=tokens_BL.shape[0] * (tokens_BL.shape[1] - 1), loss=nats)
        set_rate(optimizer, training)
        accumulator.step(optimizer, tokens_BL)
        if process_s() - looked_s > _LOOKED_EVERY_S:
            look()
            looked_s = process_s()


def as_set_up(device: Device, precision: str, micro_batch: int, batch: int, reason: str) -> events.TrainerSetUp:
    """The trainer's report of how it trains."""
    return events.TrainerSetUp(
        device=device.kind,
        name=device.name,
        memory_bytes=device.memory_bytes,
        precision=precision,
        micro_batch=micro_batch,
        batch=batch,
        reason=reason,
    )


def _sequences_left(tokens_left: int | None, training: Training) -> int:
    """Sequences in the next batch: fewer than the charter's only if the round has no time for more."""
    if tokens_left is None:
        return training.batch_size
    return max(1, min(training.batch_size, tokens_left // training.sequence_length))
