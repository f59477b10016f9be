"""The built-in trainer's loop without differential privacy: batches, inner steps and progress reports.

`train_on_tokens` sets up the packed (tokenized) text, the step, the saved optimizer state and the held-out loss, and
then calls `run_inner_loop`. One round ends and the next begins inside `optimizer.count_step`, which waits for the new
Shared Base. Apart from that, the loop waits for the device only to read a loss that is shown.

The text is either the peer's own, or *provided* by the run, in which case its shards are downloaded from other peers.
The parameter `run` is the trainer's context, and `end` is its end of the link to the node.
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
from peers.data.shards.resuming import CorpusPosition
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
"""The time between two reports of the share of the first step that is done."""
_SKIP_CHECK_INTERVAL_S = 0.5
"""The time between two checks of whether the device skipped steps."""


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

    def take(self, sequences: int) -> Tensor:
        """Return this process's share [b, L+1] of the next `sequences` sequences."""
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
    skips_checked_s = process_s()
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            at_base()
        between_steps()

        tokens_BL = feed.take(_next_batch_size(optimizer.tokens_left, training))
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


def train_on_tokens(run: TrainerContext, packed_folder: Path) -> Readable:
    """Train on packed tokens until the node stops, and return the Shared Base."""
    training = run.charter.training
    ranks = run.ranks
    seed = run.options.seed

    packed = run.packed
    if packed is None:
        packed = _pack_text(run, packed_folder)
    if run.provided is None:
        position = CorpusPosition(run.scratch, training, seed, packed.digest)
        sampler = PackedSampler(packed.shards, training.batch_size, training.sequence_length, seed, position.load())
    else:
        # A `Mixture` of the run's corpora does both jobs: it draws sequences, and saves its position.
        position = run.provided
        sampler = run.provided

    step = _make_step(run, packed)
    keeper = _load_optimizer_state(run, step)
    held_out_HL, is_held_out_shared = _broadcast_held_out(run, lambda: sampler.held_out().tobytes())
    held_out = HeldOutText(held_out_HL, step, run.warn)
    if run.device.kind != "cpu" and step.may_compile:
        step.report(run.run_when_memory_allows(lambda: _compile(run, step)))  # while the node fetches the state
    optimizer = run.join(step.inner, training)

    warn_once = cache(run.warn)
    final_round = 0

    def report_held_out_loss() -> None:
        nats = optimizer.evaluate_base(held_out.loss_of)
        if nats is not None:
            loss = float(nats) if math.isfinite(nats) else None
            run.end.send(HeldOut(optimizer.round - 1, loss, is_shared=is_held_out_shared))

    def at_final_base() -> None:
        nonlocal final_round
        final_round = optimizer.round
        report_held_out_loss()

    def at_base() -> None:
        for sentence in sampler.warnings:  # the run's shards are opened one by one, in the feed's thread
            warn_once(sentence)
        if step.may_compile and ranks.broadcast(step.compiler.is_due):
            with suppress(NoMemoryError):  # the next step waits for memory
                step.report(_compile(run, step))
        if optimizer.round != final_round:
            report_held_out_loss()

    optimizer.at_final_base = at_final_base
    with ExitStack() as stack:
        # Only the first rank draws tokens. It also takes part in spot checks, in which peers test each other's updates.
        feed = None
        checker = None
        if ranks.is_first:
            source = "the disk" if run.provided is None else "other peers"
            report_wait = partial(run.end.send, Busy(f"the trainer waits for more text from {source}"))
            own_feed = stack.enter_context(Feed(sampler.batches(), run.device, sampler.drawn, report_wait))
            feed = own_feed
            if run.provided is not None and run.charter.admits_volunteers:  # an amendment may turn spot checks on
                checker = SpotChecker(Run(run.charter), step, SpotCheckFiles(run.scratch), run.provided.starts)

            def before_update() -> None:
                save_position(position.keep, own_feed.taken, run.charter)
                if checker is not None:
                    checker.claim(optimizer.round, own_feed.taken)

            optimizer.before_update = before_update

        tokens = feed if feed is not None and ranks.count == 1 else RankedFeed(feed, ranks, training)
        between_steps = checker.advance if checker else lambda: None
        run_inner_loop(optimizer, step, tokens, run.end, keeper, at_base, between_steps)
        if feed is not None:
            with suppress(StateError):  # no update has left with the steps since the last save
                position.keep(feed.taken)
    return optimizer.stored_base_N


def save_position(save: Callable[[int], None], sequences: int, charter: Charter) -> None:
    """Save the position in the text before an update leaves. A failure raises StateError only under secure sums."""
    try:
        save(sequences)
    except StateError as error:
        # After a restart, the peer would repeat its batches. The same update in two secure sums cancels out of their
        # difference, and so no longer hides the other members' updates.
        if isinstance(charter.aggregation, SecureSum):
            rule = "Under secure sums, no update leaves before the position in the text is saved"
            raise StateError(f"{error}. {rule}: repair the disk or make room, and start again") from error


def broadcast_path(ranks: Ranks, find: Callable[[], Path]) -> Path:
    """Call `find` on the first rank, and return its path on all ranks."""
    encoded_path = ranks.broadcast_bytes(lambda: os.fsencode(find()))
    return Path(os.fsdecode(encoded_path))


def _broadcast_held_out(run: TrainerContext, read_own: Callable[[], bytes]) -> tuple[np.ndarray, bool]:
    """Return the held-out tokens [H, L+1] on all ranks, and whether they are those that the whole run shares."""

    def read_shared() -> bytes:
        return b"" if run.provided is None else run.provided.shared_held_out().tobytes()

    data = run.ranks.broadcast_bytes(read_shared)
    is_shared = bool(data)
    if not is_shared:
        data = run.ranks.broadcast_bytes(read_own)
    tokens = np.frombuffer(data, np.int64).copy()
    return tokens.reshape(-1, run.charter.training.sequence_length + 1), is_shared


def _compile(run: TrainerContext, step: InnerStep) -> str:
    run.end.send(Busy("the trainer compiles its steps, which may take minutes"))
    return step.compile()


def _pack_text(run: TrainerContext, folder: Path) -> PackedText:
    """Tokenize the peer's text into `folder` on the first rank, and open the result on all ranks."""
    run.end.send(Busy("the trainer packs your text into tokens"))
    tokenizer_digest = run.charter.model.tokenizer_digest
    progress = ReadProgress(run.scratch)
    read_bytes = 0

    def on_read(size_bytes: int) -> None:
        nonlocal read_bytes
        read_bytes += size_bytes
        progress.report(read_bytes)

    def pack() -> Path:
        reading = run.reading
        on_remarks = partial(leave_remarks, run.scratch)
        return packed_text(
            run.data, folder, reading.encoding, tokenizer_digest, on_read, run.warn, reading.folder, on_remarks
        )

    return PackedText(broadcast_path(run.ranks, pack))


def _describe_ranks(run: TrainerContext) -> str:
    """Return the end of a report that says how the devices are used. It is empty if there is only one."""
    training = run.charter.training
    count = run.ranks.count
    text = ""
    if count != 1:
        portion = "a part" if run.is_sharded else "all"
        text = f", each of {count} ranks with {portion} of the model"

    _, world_size = rank_and_world_size()
    idle_devices = world_size - count
    if idle_devices:
        if training.mode == "gradient":
            reason = "mode `gradient` uses one"
        else:
            reason = f"a batch of {training.batch_size} cannot be shared evenly with them"
        text += f"; {idle_devices} more devices rest: {reason}"
    return text


def _make_step(run: TrainerContext, packed: PackedText) -> InnerStep:
    """Put the model on its device and return its step, waiting for memory if necessary."""
    ranks_note = _describe_ranks(run)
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
        precision = run.device.precision if run.frozen is None else run.frozen.precision
        run.report_set_up(precision, micro_batch, reason + ranks_note)

    if run.frozen is not None and run.frozen.form == "nf4":
        run.end.send(Busy("the trainer quantises the frozen weights, which takes a CPU minutes"))
    training = run.charter.training
    return run.run_when_memory_allows(lambda: InnerStep(run.model, training, run.device, options, on_change))


def _load_optimizer_state(run: TrainerContext, step: InnerStep) -> StateKeeper:
    """Allocate the inner optimizer's state, load what an earlier trainer saved into it, and return its keeper."""
    run.run_when_memory_allows(step.make_states)

    files = [file.path for file in run.data.trained]
    states = run.options.inner_state
    other_states = "8bit" if states == "full" else "full"
    digest = setup_digest(run.charter, files, states)
    convertible = [setup_digest(run.charter, files, other_states)]

    bytes_per_parameter = inner_state_bytes(run.charter, run.options, step.memory_mode)
    pause_s = write_budget.save_interval_s(run.charter, bytes_per_parameter * run.charter.model.parameters)
    if not run.is_sharded:
        return InnerState(
            run.scratch, run.model, step.inner, digest, run.ranks, pause_s, convertible_digests=convertible
        )

    # Torch's distributed checkpoints take a second to import.
    from peers.training.state.sharded import ShardedInnerState

    return ShardedInnerState(
        run.scratch, run.model, step.inner, digest, run.ranks, pause_s, convertible_digests=convertible
    )
