"""Sets up ordinary training, without differential privacy, and runs it with `inner_loop.py`.

`train_on_tokens` prepares the *packed* (tokenized) text, the step, the saved optimizer state and the held-out loss. The
text is either the peer's own, or *provided* by the run, in which case its shards are downloaded from other peers.
The peer's own text is mixed with the run's *replay* corpus, if there is one.

With several devices, each has its own process (*rank*). Only the first rank reads text, and shares it with the others.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from peers.data.handover import ReadProgress, leave_remarks
from peers.data.shards.held_out import what_is_held_out
from peers.data.shards.mixture import Mixture
from peers.data.shards.own import packed_text
from peers.data.shards.resuming import CorpusPosition
from peers.data.shards.sampler import PackedSampler
from peers.machine.device import NoMemoryError
from peers.machine.trainer_memory import inner_state_bytes
from peers.models.packing import PackedText
from peers.training.context import TrainerContext
from peers.training.evaluation_data import EvaluationData
from peers.training.feed import Feed
from peers.training.held_out import HeldOutText, make_vote_scorer, vote_pieces
from peers.training.inner_loop import run_inner_loop
from peers.training.own_loss import OwnLoss
from peers.training.parallel import RankedFeed, broadcast_path, rank_and_world_size
from peers.training.provided_feed import ProvidedFeed
from peers.training.replay_feed import ReplayFeed
from peers.training.sequence_scoring import Passes
from peers.training.shared_loss import CorpusLoss, follow_recorded_loss
from peers.training.spare_core import borrowing_spare_core
from peers.training.spot_checks import SpotChecker
from peers.training.state.inner_state import InnerState, usable_digests
from peers.training.state.recent_steps import RecentStepsWriter
from peers.training.state.whole import StateKeeper
from peers.training.step import InnerStep, StepOptions
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, QualityVotes, SecureSum
from swarm.charter.sizes import fragments_of
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import StateError
from swarm.node.spot_checks.trainer_side import SpotCheckFiles
from swarm.node.training.messages import Busy
from swarm.sovereignty.uses import Use
from swarm.storage import write_budget
from swarm.vector.grid import Readable


def train_on_tokens(context: TrainerContext, packed_folder: Path) -> Readable:
    """Train on packed tokens until the node stops, and return the Shared Base."""
    training = context.charter.training
    packed = context.packed
    if packed is None:
        packed = _pack_text(context, packed_folder)
    sampler, position = _open_sampler(context, packed)

    evaluation_data = EvaluationData(context)
    step = _make_step(context, packed)
    keeper = _load_optimizer_state(context, step)
    own_loss = OwnLoss(context, step, packed) if context.provided is None else None
    if context.device.kind != "cpu" and step.may_compile:  # this happens while the node fetches the state
        step.report(context.run_when_memory_allows(lambda: _compile(context, step)))
    optimizer = context.join(step.inner, training)
    if own_loss is not None:
        own_loss.follow(optimizer)
        if context.data.votes_on_held_out_part:
            optimizer.score_pieces_with = _make_held_out_scorer(context, own_loss.tokens_HL)
    corpus_loss = _follow_corpora(context, step, optimizer)
    evaluation_data.add_to(optimizer, Passes.of(step))

    warn_once = cache(context.warn)

    def at_base() -> None:
        replay_warnings = [] if context.replay is None else context.replay.warnings
        for sentence in (*sampler.warnings, *replay_warnings):  # the run's shards are opened one by one
            warn_once(sentence)
        corpus_loss.follow_changes()
        _compile_if_due(context, step)

    if context.ranks.is_first:
        if optimizer.restore is not None:
            # From the backup's position, this peer would draw the batches of updates that have already left.
            sampler, position = _open_sampler(context, packed, optimizer.restore.id)
        _run_first_rank(context, optimizer, step, keeper, sampler, position, at_base)
    else:
        tokens = RankedFeed(None, context.ranks, training)
        run_inner_loop(optimizer, step, tokens, context.end, keeper, at_base)
    return optimizer.stored_base_N


def _follow_corpora(context: TrainerContext, step: InnerStep, optimizer: SwarmOptimizer) -> CorpusLoss:
    """Score the held-out text of the run's corpora from the current base on."""

    def make_text(tokens_HL: np.ndarray, sequences: int) -> HeldOutText:
        return HeldOutText(tokens_HL, step, context.warn, min_sequences=sequences)

    has_recorded_loss = follow_recorded_loss(context, step, optimizer)
    return CorpusLoss(context, optimizer, make_text, has_recorded_loss=has_recorded_loss)


def _open_sampler(
    context: TrainerContext, packed: PackedText, seed_offset: int = 0
) -> tuple[PackedSampler | Mixture, CorpusPosition | Mixture]:
    """Return the object that draws sequences, and the one that saves how many have been drawn."""
    if context.provided is not None:
        return context.provided, context.provided  # a `Mixture` of the run's corpora does both jobs

    training = context.charter.training
    seed = (context.options.seed + seed_offset) % 2**64
    position = CorpusPosition(context.scratch, training, seed, packed.digest)
    sampler = PackedSampler(packed.shards, training.batch_size, training.sequence_length, seed, position.load())
    return sampler, position


def _run_first_rank(
    context: TrainerContext,
    optimizer: SwarmOptimizer,
    step: InnerStep,
    keeper: StateKeeper,
    sampler: PackedSampler | Mixture,
    position: CorpusPosition | Mixture,
    at_base: Callable[[], None],
) -> None:
    """Run the loop on the rank that draws the tokens, saves the position in the text, and makes spot checks."""
    source = "the disk" if context.provided is None else "other peers"
    report_wait = partial(context.end.send, Busy(f"the trainer waits for more text from {source}"))
    if isinstance(sampler, Mixture):
        feed = ProvidedFeed(sampler, context.device, report_wait)
    else:
        assert context.replay is not None, "the peer has text of its own"
        feed = ReplayFeed(Feed(sampler.batches(), context.device, sampler.drawn, report_wait), context.replay)

    def keep_positions(sequences: int) -> None:
        position.keep(sequences)
        if context.replay is not None:
            context.replay.keep()

    with feed:
        checker = _make_spot_checker(context, step)

        def before_update() -> None:
            save_position(keep_positions, feed.taken, context.charter)
            if checker is not None:
                checker.claim(optimizer.round, feed.taken)

        optimizer.before_update = before_update
        _keep_recent_steps(context, optimizer)
        tokens = feed if context.ranks.count == 1 else RankedFeed(feed, context.ranks, context.charter.training)
        between_steps = checker.advance if checker else lambda: None
        run_inner_loop(optimizer, step, tokens, context.end, keeper, at_base, between_steps)
        with suppress(StateError):  # no update has left with the steps since the last save
            keep_positions(feed.taken)


def _make_spot_checker(context: TrainerContext, step: InnerStep) -> SpotChecker | None:
    """Return the trainer's part in spot checks, in which volunteers test each other's updates on the run's text."""
    # It is made even while spot checks are off, because an amendment may turn them on.
    if context.provided is None or not context.charter.admits_volunteers:
        return None
    return SpotChecker(Run(context.charter), step, SpotCheckFiles(context.scratch), context.provided.starts)


def _make_held_out_scorer(context: TrainerContext, tokens_HL: np.ndarray) -> Callable[[Any], Sequence[float]] | None:
    """Return the scorer for quality votes on the held-out part of the training text, or None if there is no such part.

    It is made even if the run has no such votes, because an amendment may turn them on.
    """
    length = context.charter.training.sequence_length
    pieces = vote_pieces(tokens_HL, context.reading)
    if pieces:
        return make_vote_scorer(context.reading, b"", length, context.ranks, context.warn, pieces)
    if isinstance(context.charter.quality, QualityVotes):
        context.warn(f"this peer casts no quality votes, because it holds out no text: {what_is_held_out(length)}")
    return None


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


def _compile_if_due(context: TrainerContext, step: InnerStep) -> None:
    if step.may_compile and context.ranks.broadcast(step.compiler.is_due):
        with suppress(NoMemoryError):  # the next step waits for memory
            step.report(_compile(context, step))


def _compile(context: TrainerContext, step: InnerStep) -> str:
    context.end.send(Busy("the trainer compiles its steps, which may take minutes"))
    return step.compile()


def _pack_text(context: TrainerContext, folder: Path) -> PackedText:
    """Tokenize the peer's text into `folder` on the first rank, and open the result on all ranks."""
    context.end.send(Busy("the trainer packs your text into tokens"))
    tokenizer_digest = context.charter.model.tokenizer_digest
    progress = ReadProgress(context.scratch)
    read_bytes = 0

    def on_read(size_bytes: int) -> None:
        nonlocal read_bytes
        read_bytes += size_bytes
        progress.report(read_bytes)

    def pack() -> Path:
        reading = context.reading
        on_remarks = partial(leave_remarks, context.scratch)
        return packed_text(
            context.data,
            folder,
            reading.encoding,
            tokenizer_digest,
            on_read,
            context.warn,
            reading.folder,
            on_remarks,
            sequence_length=context.charter.training.sequence_length,
        )

    return PackedText(broadcast_path(context.ranks, pack))


def _describe_ranks(context: TrainerContext) -> str:
    """Return the end of a report that says how the devices are used. It is empty if there is only one."""
    training = context.charter.training
    count = context.ranks.count
    text = ""
    if count != 1:
        portion = "a part" if context.is_sharded else "all"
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


def _make_step(context: TrainerContext, packed: PackedText) -> InnerStep:
    """Put the model on its device and return its step, waiting for memory if necessary."""
    ranks_note = _describe_ranks(context)
    options = StepOptions(
        ranks=context.ranks,
        is_sharded=context.is_sharded,
        trainer_options=context.options,
        boundary=packed.boundary,
        bos=context.reading.bos,
        frozen=context.frozen,
        mode_selector=context.mode_selector,
        host_bytes=0 if context.mode_selector is None else context.mode_selector.host_bytes,
    )

    def on_change(micro_batch: int, reason: str) -> None:
        context.report_set_up(step.precision, micro_batch, reason + ranks_note)

    if context.frozen is not None and context.frozen.form == "nf4":
        context.end.send(Busy("the trainer quantises the frozen weights, which takes a CPU minutes"))
    training = context.charter.training
    step = context.run_when_memory_allows(
        lambda: InnerStep(context.model, training, context.device, options, on_change, context.warn)
    )
    return step


def _usable_digests(context: TrainerContext) -> tuple[str, str]:
    files = [file.path for file in context.data.trained]
    return usable_digests(context.charter, files, context.options.inner_state)


def _keep_recent_steps(context: TrainerContext, optimizer: SwarmOptimizer) -> None:
    """Keep the mean of the recent steps if a build could use it, which needs all of their data to be for builds too."""
    trained = {file.dataset for file in context.data.trained}
    for_builds = {dataset.name for dataset in context.data.rules.datasets if Use.SOVEREIGN_BUILD in dataset.uses}
    is_for_builds = context.provided is None and trained <= for_builds
    if not is_for_builds or not write_budget.recent_steps_bytes(context.charter):
        return
    writer = RecentStepsWriter(context.scratch, fragments_of(context.charter), _usable_digests(context))
    warn_once = cache(context.warn)

    def add(round_number: int, update_F: Readable, steps: int) -> None:
        if context.replay is not None and context.replay.share:
            return  # The run shares its replay corpus for the Shared Base, and not for builds.
        try:
            writer.add(round_number, update_F, steps)
        except StateError:
            warn_once("the recent steps could not be saved, so a build may gain a little less: check the disk's space")

    optimizer.on_update = add


def _load_optimizer_state(context: TrainerContext, step: InnerStep) -> StateKeeper:
    """Allocate the inner optimizer's state, load what an earlier trainer saved into it, and return its keeper."""
    with borrowing_spare_core(context.options):
        context.run_when_memory_allows(step.make_states)

    digest, *convertible = _usable_digests(context)

    bytes_per_parameter = inner_state_bytes(context.charter, context.options, step.memory_mode)
    size_bytes = bytes_per_parameter * context.charter.model.parameters
    pause_s = write_budget.inner_state_interval_s(context.charter, size_bytes, has_own_text=context.provided is None)
    if not context.is_sharded:
        return InnerState(
            context.scratch, context.model, step.inner, digest, context.ranks, pause_s, convertible_digests=convertible
        )

    # Torch's distributed checkpoints take a second to import.
    from peers.training.state.sharded import ShardedInnerState

    return ShardedInnerState(
        context.scratch, context.model, step.inner, digest, context.ranks, pause_s, convertible_digests=convertible
    )
