"""The built-in trainer's loop without differential privacy: batches, inner steps and progress reports.

`train_on_tokens` sets it up with packed text, the step, the kept state and the held-out loss. A round begins and ends
inside `optimizer.count_step`, which waits for the next Shared Base. Apart from that, only a loss that is shown waits
for the device.
"""

import math
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import Protocol

import numpy as np
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from peers.data.handover import ReadProgress, leave_remarks
from peers.data.shards.own import packed_text
from peers.data.shards.provided import CorpusPosition
from peers.data.shards.sampler import PackedSampler
from peers.machine.device import NoMemoryError
from peers.machine.trainer_memory import inner_state_bytes
from peers.models.packing import PackedText
from peers.training.attempts import MemoryWaiter
from peers.training.context import TrainerContext
from peers.training.feed import Feed
from peers.training.held_out import HeldOutText
from peers.training.learning_rate import set_rate
from peers.training.parallel import RankedFeed, rank_and_world_size
from peers.training.spot_checks import SpotChecker
from peers.training.state.inner_state import InnerState, setup_digest
from peers.training.state.whole import StateKeeper
from peers.training.step import InnerStep, StepOptions
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, SecureSum, Training
from swarm.clock import process_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError, StateError
from swarm.node.spot_checks.trainer_side import SpotCheckFiles
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Busy, HeldOut, Skipped, Warned
from swarm.storage import write_budget
from swarm.vector.grid import Readable

_SHARE_EVERY_S = 5.0
_LOOKED_EVERY_S = 0.5
"""Seconds between checks whether the device skipped steps."""


class SkippedSteps:
    """Reports the first, second, fourth, eighth skipped step and so on, so that reports stay rare."""

    def __init__(self, say: Callable[[int, int], None]) -> None:
        """`say` is called with the number of skipped steps, and the number in a row."""
        self._say = say
        self._total = 0
        self._in_a_row = 0

    def observe(self, *, was_made: bool) -> None:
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


def run_inner_loop(
    optimizer: SwarmOptimizer,
    step: InnerStep,
    feed: Tokens,
    end: TrainerEnd,
    kept: StateKeeper,
    at_base: Callable[[], None] = lambda: None,
    between_steps: Callable[[], None] = lambda: None,
) -> None:
    """Makes inner steps until the node has stopped. Calls `at_base` for each new base, before its first step.

    Raises:
        NoMemoryError: no step fits, although the device is all but free.
    """
    training, tell = step.training, step.report
    optimizer.least_tokens = training.sequence_length

    def look() -> None:
        for was_made in step.updater.were_made():
            skipped.observe(was_made=was_made)

    def keep() -> None:
        look()
        if cause := kept.keep(optimizer.round, optimizer.steps):
            tell(cause)

    def make_step(tokens_BL: Tensor) -> Tensor:
        set_rate(optimizer, training)
        return step(tokens_BL)

    hooks = _report_gradients(step, end)
    skipped = SkippedSteps(lambda steps, in_a_row: end.send(Skipped(optimizer.round, steps, in_a_row)))
    waiting = MemoryWaiter(step.device, step.options.ranks, lambda text: end.send(Warned(text, holds_up=True)))
    optimizer.handed_over = keep
    tell("; ".join(filter(None, ("as this machine was found", kept.start_message))))
    round_number, looked_s = 0, process_s()
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            at_base()
        between_steps()
        tokens_BL = feed.take(_sequences_left(optimizer.tokens_left, training))
        if (nats := waiting.retry_until_fits(partial(make_step, tokens_BL), optimizer.idle)) is None:
            return
        waiting.has_stepped = True
        while hooks:
            hooks.pop().remove()
        optimizer.report(tokens=tokens_BL.shape[0] * (tokens_BL.shape[1] - 1), loss=nats)
        optimizer.count_step()
        if process_s() - looked_s > _LOOKED_EVERY_S:
            look()
            looked_s = process_s()
    if waiting.has_stepped:
        kept.keep(optimizer.round, optimizer.steps, is_last=True)  # the node is gone, and hears of no failure


def _report_gradients(step: InnerStep, end: TrainerEnd) -> list[RemovableHandle]:
    """Reports how far a CPU's first step is, which may take minutes. An accelerator lags behind such hooks."""
    weights = [each for each in step.model.parameters() if each.requires_grad and step.device.kind == "cpu"]
    done, told_s = 0.0, process_s()

    def count(_: Tensor) -> None:
        nonlocal done, told_s
        done = min(0.99, done + 1 / len(weights) / math.ceil(step.rows / step.accumulator.micro_batch))
        if process_s() - told_s > _SHARE_EVERY_S:
            told_s = process_s()
            with suppress(NetworkError):  # a node may have said `Stop` and ended
                end.send(Busy(f"training: the first step has {done:.0%} of its gradients", done))

    return [each.register_post_accumulate_grad_hook(count) for each in weights]


def _sequences_left(tokens_left: int | None, training: Training) -> int:
    """Sequences in the next batch: fewer than the charter's only if the round has no time for more."""
    if tokens_left is None:
        return training.batch_size
    return max(1, min(training.batch_size, tokens_left // training.sequence_length))


def train_on_tokens(run: TrainerContext, packed_folder: Path) -> Readable:
    """Trains until the node stops, and returns the Shared Base."""
    device, training, ranks, seed = run.device, run.charter.training, run.ranks, run.options.seed
    packed = run.packed or _pack(run, packed_folder)
    if run.provided is None:
        place = CorpusPosition(run.scratch, training, seed, packed.digest)
        sampler = PackedSampler(packed.shards, training.batch_size, training.sequence_length, seed, place.load())
    else:
        place = sampler = run.provided
    warn_once = cache(run.warn)
    step = _step(run, packed)
    kept = _kept(run, step)
    shared = ranks.broadcast_bytes(lambda: b"" if run.provided is None else run.provided.shared_held_out().tobytes())
    scored = np.frombuffer(shared or ranks.broadcast_bytes(lambda: sampler.held_out().tobytes()), np.int64).copy()
    held_out = HeldOutText(scored.reshape(-1, training.sequence_length + 1), step, run.warn)
    if device.kind != "cpu" and step.may_compile:
        step.report(run.run_when_memory_allows(lambda: _compile(run, step)))  # while the node fetches the state
    optimizer = run.join(step.inner, training)
    with ExitStack() as stack:
        feed, auditing, source = None, None, "the disk" if run.provided is None else "other peers"
        if ranks.is_first:
            starved = partial(run.end.send, Busy(f"the trainer waits for more text from {source}"))
            feed = own = stack.enter_context(Feed(sampler.batches(), device, sampler.drawn, starved))
            if run.provided is not None and run.charter.admits_volunteers:  # an amendment may bring audits
                auditing = SpotChecker(Run(run.charter), step, SpotCheckFiles(run.scratch), run.provided.starts)

            def before_update() -> None:
                save_position(place.keep, own.taken, run.charter)
                if auditing is not None:
                    auditing.claim(optimizer.round, own.taken)

            optimizer.before_update = before_update

        def score() -> None:
            if (nats := optimizer.of_base(held_out.loss_of)) is not None:
                loss = float(nats) if math.isfinite(nats) else None
                run.end.send(HeldOut(optimizer.round - 1, loss, is_shared=bool(shared)))

        def score_final() -> None:
            nonlocal final_round
            final_round = optimizer.round
            score()

        final_round, optimizer.at_final_base = 0, score_final

        def at_base() -> None:
            for sentence in sampler.sentences:  # the run's shards are opened one by one, in the feed's thread
                warn_once(sentence)
            if step.may_compile and ranks.broadcast(step.compiler.is_due):
                with suppress(NoMemoryError):  # the next step waits for memory
                    step.report(_compile(run, step))
            if optimizer.round != final_round:
                score()

        drawn = feed if feed is not None and ranks.count == 1 else RankedFeed(feed, ranks, training)
        run_inner_loop(optimizer, step, drawn, run.end, kept, at_base, auditing.advance if auditing else lambda: None)
        if feed is not None:
            with suppress(StateError):  # no update has left with the steps since the last save
                place.keep(feed.taken)
    return optimizer.stored_base_N


def save_position(save: Callable[[int], None], sequences: int, charter: Charter) -> None:
    """Saves the position in the text before an update leaves. Only under secure sums, a failure raises StateError."""
    try:
        save(sequences)
    except StateError as error:
        # The same update in two secure sums would cancel out of their difference, and hide no other.
        if isinstance(charter.aggregation, SecureSum):
            why = "Under secure sums, no update leaves before the position in the text is saved"
            raise StateError(f"{error}. {why}: repair the disk or make room, and start again") from error


def broadcast_path(ranks: Ranks, find: Callable[[], Path]) -> Path:
    """The path that the first rank finds, for all ranks."""
    return Path(os.fsdecode(ranks.broadcast_bytes(lambda: os.fsencode(find()))))


def _compile(run: TrainerContext, step: InnerStep) -> str:
    run.end.send(Busy("the trainer compiles its steps, which may take minutes"))
    return step.compile()


def _pack(run: TrainerContext, folder: Path) -> PackedText:
    run.end.send(Busy("the trainer packs your text into tokens"))
    tokenizer, so_far, read_bytes = run.charter.model.tokenizer_digest, ReadProgress(run.scratch), 0

    def tell(count: int) -> None:
        nonlocal read_bytes
        read_bytes += count
        so_far.report(read_bytes)

    def pack() -> Path:
        reading, to_owner = run.reading, partial(leave_remarks, run.scratch)
        return packed_text(run.data, folder, reading.encoding, tokenizer, tell, run.warn, reading.folder, to_owner)

    return PackedText(broadcast_path(run.ranks, pack))


def _step(run: TrainerContext, packed: PackedText) -> InnerStep:
    training, count = run.charter.training, run.ranks.count
    shares = "" if count == 1 else f", each of {count} ranks with {'a part' if run.is_sharded else 'all'} of the model"
    if resting := rank_and_world_size()[1] - count:
        uneven = f"a batch of {training.batch_size} cannot be shared evenly with them"
        why = "mode `gradient` uses one" if training.mode == "gradient" else uneven
        shares += f"; {resting} more devices rest: {why}"
    options = StepOptions(
        ranks=run.ranks,
        is_sharded=run.is_sharded,
        trainer_options=run.options,
        boundary=packed.boundary,
        bos=run.reading.bos,
        frozen=run.frozen,
        mode_selector=run.mode_selector,
        host_bytes=0 if run.mode_selector is None else run.mode_selector.host_bytes,
    )

    def on_change(micro_batch: int, reason: str) -> None:
        run.report_set_up((run.frozen or run.device).precision, micro_batch, reason + shares)

    if run.frozen is not None and run.frozen.form == "nf4":
        run.end.send(Busy("the trainer quantises the frozen weights, which takes a CPU minutes"))
    return run.run_when_memory_allows(lambda: InnerStep(run.model, training, run.device, options, on_change))


def _kept(run: TrainerContext, step: InnerStep) -> StateKeeper:
    """Loads the inner optimizer's state of an earlier trainer, into memory that is allocated first."""
    run.run_when_memory_allows(step.make_states)
    files, states = [file.path for file in run.data.trained], run.options.inner_state
    mark = setup_digest(run.charter, files, states)
    alike = [setup_digest(run.charter, files, "8bit" if states == "full" else "full")]
    size_bytes = inner_state_bytes(run.charter, run.options, step.memory_mode)
    pause_s = write_budget.pause_s(run.charter, size_bytes * run.charter.model.parameters)
    if not run.is_sharded:
        return InnerState(run.scratch, run.model, step.inner, mark, run.ranks, pause_s, alike=alike)
    from peers.training.state.sharded import (
        ShardedInnerState,  # torch's distributed checkpoints take a second to import
    )

    return ShardedInnerState(run.scratch, run.model, step.inner, mark, run.ranks, pause_s, alike=alike)
