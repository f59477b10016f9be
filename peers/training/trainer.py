"""The built-in trainer: trains a causal LM on a folder of text. Run as `python -m peers.training.trainer CONFIG_JSON`.

The trainer reads the data and has no network. Its launcher (`swarm.sandbox`) leaves it only its data, its scratch
folder, and the socket and shared memory from its node process.
"""

import gc
import math
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path
from tempfile import gettempdir, mkdtemp
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec

from peers.machine.accelerator import Choice, Split
from peers.training.launcher import NODE_GONE
from swarm.clock import process_began_s, process_s
from swarm.errors import DeviceError, NetworkError, PolicyError, TapestryError
from swarm.net.lifeline import die_with_parent, ignore_stop_signals
from swarm.node.spawn import write_cause
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.reasons import Reason

if TYPE_CHECKING:
    from peers.data.handover import Given
    from peers.data.shards.mixture import Mixture
    from peers.machine.device import Device
    from peers.models.loss import Loss
    from peers.models.packing import PackedText
    from peers.models.reading import Reading
    from peers.privacy.account import Account
    from peers.training.parallel import Begun
    from swarm.charter.manifest import Charter, Training
    from swarm.diloco.ranks import Ranks
    from swarm.node.link import TrainerEnd
    from swarm.node.shared import SharedVectors
    from swarm.vector.grid import Vector


class TrainerConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The trainer's settings, passed as one JSON argument."""

    parent_pid: int = 0
    """The trainer ends with this process; 0 if the launcher sees to that."""
    control_fd: int
    shared_fd: int
    data: str
    """A file that lists the files to train on and to score on (peers.data.handover)."""
    packed: str
    """The folder in which the text is kept as tokens."""
    provided: bool = False
    """Whether the run provides the text, as shards that the node puts into the scratch folder."""
    adopted: str = ""
    """Folder with the tokenizer of the checkpoint that the run began from."""
    state: str = ""
    """The state folder, of which the trainer may read the model's files."""
    seed: int
    threads: int
    device: Choice = "auto"
    inner_state: Literal["full", "8bit"] = "full"
    """The precision of AdamW's states."""
    split: Split = "auto"
    """With several ranks: each has the whole model, or a part of it."""
    dp: DpRules | None = None
    """The rules of differential privacy, if the policy demands it."""
    scratch: str = ""
    """The only other folder that the trainer may write to. It keeps the trainer's state for a restart."""
    export: str
    """The folder to make at the end, for the Shared Base in the format of `transformers`."""


def main() -> None:
    config = msgspec.json.decode(sys.argv[1], type=TrainerConfig)
    if config.parent_pid:
        die_with_parent(config.parent_pid)
    ignore_stop_signals()
    try:
        train(config)
    except NetworkError:
        sys.exit(NODE_GONE)
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)
    os._exit(0)  # skips torch's cleanup, which would take seconds


def train(config: TrainerConfig) -> None:
    """Trains until the node stops, then writes the Shared Base."""
    gc.disable()  # until the model is built: imports make no garbage, and collections would take a second
    import torch

    from peers.data.gather import beginnings
    from peers.data.shards.mixture import Mixture
    from peers.machine.device import memory_for, probe
    from peers.machine.needs import Choices
    from peers.models.files import await_files
    from peers.models.model import build
    from peers.models.packing import PackedText, packed_among
    from peers.models.reading import read_as
    from peers.models.scoring import MAX_SCORED_BYTES
    from peers.models.weights import adopted_buffers, save_model, weightless
    from peers.training import parallel
    from swarm.charter import files
    from swarm.diloco.ranked_end import RankedEnd
    from swarm.node.shared import SharedVectors
    from swarm.state.disk import told

    torch.set_num_threads(config.threads)
    node, begun, ranks = _begin(config)
    end = node if node is not None and ranks.count == 1 else RankedEnd(node, ranks)
    given = begun.given
    held_out = beginnings(given.held_out, MAX_SCORED_BYTES)
    charter = files.decode_toml(begun.charter).charter
    device = probe(config.device)
    choices = Choices(on_accelerator=device.kind != "cpu", inner_state=config.inner_state)
    is_cut = ranks.count > 1 and parallel.is_cut(config.split, charter, device, choices)
    if is_cut and config.inner_state == "8bit":
        raise DeviceError("--inner-state 8bit is for devices that have the whole model: leave it out, or --split whole")
    with weightless() if is_cut else nullcontext():
        model: Any = build(charter.model.config_json)
    gc.freeze()
    gc.enable()
    packed = packed_among(given.trained)
    if packed is not None and packed.tokenizer_digest != charter.model.tokenizer_digest:
        packed = None  # packed for a run with another tokenizer: the text is used instead
    scratch = Path(config.scratch) if config.scratch else Path(gettempdir())
    provided = None
    if config.provided:
        provided = text = Mixture(scratch, charter.training, config.seed)

        def await_first() -> Path:
            assert node is not None, "it is the first rank's"
            return text.await_first(node)

        packed = PackedText(_told_path(ranks, await_first))
    folder = config.adopted or ("" if packed is None else str(packed.tokenizer))
    if charter.model.files_digest or (charter.data.corpora and not folder):
        folder = str(
            _told_path(ranks, lambda: await_files(cast("TrainerEnd", node), Path(config.state), charter.model))
        )
    elif provided is not None and not config.adopted:  # the run may withdraw that corpus before the export
        folder = shutil.copytree(folder, mkdtemp(), dirs_exist_ok=True)
    reading = read_as(charter.model, model.config, folder, bos=charter.training.bos)
    if provided is None and packed and reading.words and packed.begins_with(reading.words.bos) != charter.training.bos:
        packed = None  # packed with BOS for a run without it, or the other way round
    model_files = Path(folder) if folder else None
    model.load_state_dict(adopted_buffers(charter.model, model_files), strict=False)
    with memory_for("the model", device):  # before the optimizer refers to the parameters
        parallel.cut(model, device.kind, ranks) if is_cut else model.to(device.kind)
    model.train()
    run = _Run(
        charter=charter,
        given=given,
        packed=packed,
        provided=provided,
        reading=reading,
        model=model,
        device=device,
        end=end,
        shared=SharedVectors(config.shared_fd, charter.model.parameters),
        score=_in_memory_of(device, reading.piecewise(held_out, charter.training.sequence_length))
        if held_out
        else None,
        scratch=scratch,
        ranks=ranks,
        is_cut=is_cut,
    )
    base_N = _train_on_tokens(run, config) if config.dp is None else _train_on_records(run, config, config.dp)
    if ranks.is_first:
        with told(Path(config.export)):
            save_model(charter.model, base_N, model_files, Path(config.export))


def _begin(config: TrainerConfig) -> "tuple[TrainerEnd | None, Begun, Ranks]":
    """The first rank's link to the node, the data that all ranks begin with, and this rank's place."""
    import socket

    from peers.data.handover import take_over
    from peers.training.parallel import Begun, meet, offered
    from swarm.charter import files
    from swarm.node.link import TrainerEnd
    from swarm.node.messages import Imported

    if offered()[0] != 0:
        node = None
    else:
        node = TrainerEnd(socket.socket(fileno=config.control_fd))
        node.send(Imported(process_s() - process_began_s()))

    def hear() -> Begun:
        assert node is not None, "it is the first rank's"
        return Begun(given=take_over(Path(config.data)), charter=node.await_charter())

    def batch_size(begun: Begun) -> int:
        return files.decode_toml(begun.charter).charter.training.batch_size

    begun, ranks = meet(config.device, hear, batch_size)
    return node, begun, ranks


def _told_path(ranks: "Ranks", find: Callable[[], Path]) -> Path:
    """The path that the first rank finds, for all ranks."""
    return Path(os.fsdecode(ranks.tell(lambda: os.fsencode(find()))))


@dataclass(frozen=True, kw_only=True)
class _Run:
    charter: "Charter"
    given: "Given"
    packed: "PackedText | None"
    """The peer's text, if it is already packed with the run's tokenizer."""
    provided: "Mixture | None"
    """The run's own text, as shards that arrive while the trainer works; their tokenizer is in `packed`."""
    reading: "Reading"
    model: Any
    device: "Device"
    end: "TrainerEnd"
    shared: "SharedVectors"
    score: Callable[[Any], Sequence[float]] | None
    scratch: Path
    ranks: "Ranks"
    is_cut: bool
    """Whether every rank has only a part of the model."""


def _train_on_tokens(run: _Run, config: TrainerConfig) -> "Vector":
    """Trains without differential privacy. Returns the Shared Base at the end."""
    import numpy as np

    from peers.data.handover import ReadSoFar
    from peers.data.shards.own import packed_text
    from peers.data.shards.place import Place
    from peers.data.shards.sampler import PackedSampler
    from peers.models.packing import PackedText
    from peers.training.compiling import Compiling
    from peers.training.feed import Feed
    from peers.training.held_out import HeldOutText
    from peers.training.inner_loop import accumulator_for, train_plainly
    from peers.training.inner_optimizer import inner_optimizer
    from peers.training.inner_state import InnerState, made_with
    from peers.training.parallel import RankedFeed, Smaller
    from peers.training.sharded_state import InnerParts
    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.node.messages import HeldOut

    model, device, training, ranks = run.model, run.device, run.charter.training, run.ranks
    ours = msgspec.structs.replace(training, batch_size=training.batch_size // ranks.count)
    """With this rank's share of each batch."""
    packed = run.packed
    if packed is None:
        tokenizer, tell = run.charter.model.tokenizer_digest, ReadSoFar(run.scratch).tell
        encoding, folder = run.reading.encoding, Path(config.packed)
        packed = PackedText(_told_path(ranks, lambda: packed_text(run.given, folder, encoding, tokenizer, tell)))
    loss = _loss(run, packed, ours, router=training.router_loss)
    if run.provided is None:
        place = Place(run.scratch, training, config.seed, packed.digest)
        sampler = PackedSampler(
            packed.shards, training.batch_size, training.sequence_length, config.seed, drawn=place.before()
        )
    else:
        place = sampler = run.provided
    scored = np.frombuffer(ranks.tell(lambda: sampler.held_out().tobytes()), np.int64).copy()
    of_text = _loss(run, packed, ours, router=False) if training.router_loss else loss
    held_out = HeldOutText(scored.reshape(-1, training.sequence_length + 1), of_text, device, training)
    smaller = Smaller(run.scratch) if run.is_cut else None
    accumulator = accumulator_for(model, loss, device, ours, run.end, ranks, smaller)
    compiling = Compiling(accumulator, loss, model, device, ours)
    if device.kind != "cpu" and not run.is_cut:
        accumulator.tell(compiling.attempt())  # while the node fetches the state
    inner = inner_optimizer(model, training, config.inner_state)
    names = [file.path for file in run.given.trained]
    mark = made_with(run.charter, names, config.inner_state)
    kept = (InnerParts if run.is_cut else InnerState)(run.scratch, model, inner, mark, ranks)
    chunk_elements = run.charter.reduce.chunk_elements
    optimizer = SwarmOptimizer(model, inner, run.end, run.shared, training, chunk_elements, ranks)
    optimizer.score_pieces_with = run.score
    with ExitStack() as stack:
        feed = stack.enter_context(Feed(sampler.batches(), device, sampler.drawn)) if ranks.is_first else None

        def at_base() -> None:
            if feed is not None:
                place.keep(feed.taken)
            if not run.is_cut and ranks.agree(compiling.is_due):
                accumulator.tell(compiling.attempt())
            if (nats := optimizer.of_base(held_out.loss_of)) is not None:
                run.end.send(HeldOut(optimizer.round - 1, _finite(float(nats))))

        drawn = feed if feed is not None and ranks.count == 1 else RankedFeed(feed, ranks, device, training)
        train_plainly(optimizer, accumulator, drawn, run.end, training, kept, at_base)
        if feed is not None:
            place.keep(feed.taken)
    return optimizer.base_N


def _loss(run: _Run, packed: "PackedText", training: "Training", *, router: bool) -> "Loss":
    """The loss on this rank's batches, with the router's term or without it."""
    from peers.models.loss import loss_for, plain_loss
    from peers.models.packing import after_bos, within_documents

    if run.is_cut:
        loss = plain_loss(run.model, router=router)
    else:
        tokens = training.batch_size * training.sequence_length
        loss = loss_for(run.model, tokens, run.device.memory_bytes, router=router)
    if packed.tokenizer_digest:
        loss = within_documents(run.model, loss, packed.boundary, run.reading.bos)
    return loss if run.reading.bos is None else after_bos(loss, run.reading.bos)


def _train_on_records(run: _Run, config: TrainerConfig, rules: DpRules) -> "Vector":
    """Trains under differential privacy. Returns the Shared Base at the end."""
    from peers.data.gather import gather
    from peers.data.handover import ReadSoFar
    from peers.machine.device import memory_for
    from peers.training.inner_loop import as_set_up
    from peers.training.inner_optimizer import inner_optimizer
    from peers.training.private_loop import PrivateSteps, private_recipe, train_privately
    from peers.training.state_files import forget
    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.node.messages import SetUp
    from swarm.sovereignty.privacy import budget_of

    _require_bytes(run.reading)
    text = gather(run.given.trained, run.scratch, ReadSoFar(run.scratch).tell)
    forget(run.scratch)  # states of plain training may hold records that are private now
    training, told = private_recipe(run.charter.training)
    inner = inner_optimizer(run.model, training, config.inner_state)
    budget = budget_of(rules, run.charter.privacy.delta)
    steps = PrivateSteps(run.model, text, training, budget, _account(config))
    run.end.send(SetUp(as_set_up(run.device, "fp32", steps.at_once, training.batch_size, told)))
    optimizer = SwarmOptimizer(run.model, inner, run.end, run.shared, training, run.charter.reduce.chunk_elements)
    optimizer.score_pieces_with = run.score
    with memory_for("a private step", run.device):
        train_privately(optimizer, steps, training)
    steps.release()
    return optimizer.base_N


def _finite(loss: float) -> float | None:
    return loss if math.isfinite(loss) else None


def _require_bytes(reading: "Reading") -> None:
    """Refuses tokens other than bytes: private records are counted in bytes. Raises PolicyError."""
    if reading.words is not None:
        raise PolicyError(
            "this data is trained on under differential privacy, whose records are of bytes: not in a run with a "
            "checkpoint's own tokens",
            Reason.PRIVACY_MISSING,
        )


def _in_memory_of(device: "Device", score: Callable[[Any], Sequence[float]]) -> Callable[[Any], Sequence[float]]:
    """The same scorer; it raises DeviceError when memory runs out."""
    from peers.machine.device import memory_for

    def scored(model: Any) -> Sequence[float]:
        with memory_for("scoring a new base on held-out data", device):
            return score(model)

    return scored


def _account(config: TrainerConfig) -> "Account":
    from peers.privacy.account import ACCOUNT, Account

    return Account(Path(config.scratch) / ACCOUNT)


if __name__ == "__main__":
    main()
