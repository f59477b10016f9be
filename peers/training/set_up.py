"""Prepares all that the built-in trainer needs before its first step: the device, the model, the text and the scorer.

The text is the peer's own, which may already be *packed* into tokens, or else it is *provided* by the run as shards of
tokens. An *adapter run* trains only LoRA matrices, on top of frozen weights. In *quality votes*, peers judge a proposed
Shared Base on text that they have held out. A *rank* is one of the trainer's processes, one for each device.
"""

import gc
import shutil
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import gettempdir, mkdtemp
from typing import Any

import torch

from peers.data.gather import DataFile, read_beginnings
from peers.data.handover import leave_remarks
from peers.data.shards.chat_files import has_conversations
from peers.data.shards.mixture import Mixture
from peers.data.shards.replay import ReplayText
from peers.documents.remarks import Remarks
from peers.machine import memory_plan, spare_memory
from peers.machine.accelerator import Device, DeviceChoice
from peers.machine.device import report_reserved
from peers.machine.trainer_memory import TrainerSetup
from peers.models.chat_scoring import first_answers
from peers.models.files import await_files, await_frozen
from peers.models.lora.frozen import map_adapted
from peers.models.model import build_to_train
from peers.models.outline import fill_with_zeros, weightless
from peers.models.packing import PackedText, packed_among
from peers.models.reading import Reading, read_as
from peers.models.scoring import MAX_SCORED_BYTES
from peers.models.weights import adopted_buffers
from peers.training.attempts import POLL_INTERVAL_S
from peers.training.compiled_loss import TINY_PARAMETERS
from peers.training.config import TrainerConfig
from peers.training.connection import Connection
from peers.training.context import TrainerContext, idle_in_set_up
from peers.training.frozen_weights import FrozenWeights
from peers.training.held_out import make_vote_scorer
from peers.training.memory_modes import MemoryModeSelector
from peers.training.parallel import start_devices
from peers.training.spare_core import borrowing_spare_core
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.corpora import mailbox
from swarm.diloco.ranks import Ranks
from swarm.errors import DeviceError
from swarm.node.lifecycle.heap import keep_freed_chunks
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Warned
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.processes import inherited_file


@dataclass(frozen=True, kw_only=True)
class _BuiltModel:
    """A model that is not yet on its device, with what decides the form in which it gets there."""

    model: Any
    is_sharded: bool
    frozen: FrozenWeights | None = None
    """Only adapter runs have this."""
    mode_selector: MemoryModeSelector | None = None
    """Only runs that train all weights have this."""


@dataclass(frozen=True, kw_only=True)
class _HeldOutData:
    """The data for quality votes."""

    text: bytes
    chats: list[DataFile]
    remarks: Remarks
    """Notes for the owner on how the files were read."""


def set_up(config: TrainerConfig, connection: Connection) -> TrainerContext:
    """Prepare a trainer, waiting for any files that its node must fetch first. All ranks make the same calls."""
    options = config.options
    data = connection.startup.data
    held_out = _read_held_out(data.held_out)
    charter = files.decode_toml(connection.startup.charter).charter

    device = _start_device(options.found_kind, connection)
    device, setup = _adapt_to_device(charter, options, device, connection.ranks)
    if device.kind == "cpu" and charter.model.all_parameters < TINY_PARAMETERS:
        keep_freed_chunks()  # or glibc would return the activations' pages after every step, and fault them in again
    built = _build_model(charter, setup, device, Path(config.state), connection)
    gc.freeze()  # no collection needs to visit the imports and the model
    gc.enable()

    packed = _find_packed_text(data.trained, charter)
    scratch = Path(config.scratch) if config.scratch else Path(gettempdir())
    provided = None
    replay = None
    if config.provided:
        provided = Mixture(scratch, charter.training, options.seed)
        connection.report_busy("the trainer waits for the run's text: its first shard comes from other peers")
        packed = PackedText(connection.await_path(provided.await_first))
    else:
        replay = _open_replay(scratch, charter, options.seed, connection)

    files_folder = _find_model_files(config, charter, packed, connection)
    model_files = Path(files_folder) if files_folder else None
    connection.report_busy("the trainer sets the model up")
    reading = read_as(charter.model, built.model.config, files_folder, bos=charter.training.bos)
    if provided is None and packed is not None and _differs_in_bos(packed, reading, charter):
        packed = None  # the text is packed anew
    built.model.load_state_dict(adopted_buffers(charter.model, model_files), strict=False)
    score = _make_scorer(charter, reading, held_out, scratch, connection)

    return TrainerContext(
        charter=charter,
        options=options,
        data=data,
        packed=packed,
        provided=provided,
        replay=replay,
        reading=reading,
        model=built.model,
        model_files=model_files,
        frozen=built.frozen,
        mode_selector=built.mode_selector,
        device=device,
        end=connection.end,
        shared=SharedVectors(inherited_file(config.shared_fd), inherited_file(config.file_fd)),
        score=score,
        scratch=scratch,
        ranks=connection.ranks,
        is_sharded=built.is_sharded,
    )


def _read_held_out(data_files: Sequence[DataFile]) -> _HeldOutData:
    """Read the beginning of the held-out text. Conversations are read later, since they need the chat template."""
    remarks = Remarks()
    chats = dict.fromkeys(filter(has_conversations, data_files))  # a set that keeps its order
    text_files = [file for file in data_files if file not in chats]
    text = read_beginnings(text_files, MAX_SCORED_BYTES, remarks)
    return _HeldOutData(text=text, chats=list(chats), remarks=remarks)


def _start_device(choice: DeviceChoice, connection: Connection) -> Device:
    """Start each rank's device, waiting while one is so full that its driver cannot start."""
    device = start_devices(choice, connection.ranks)
    if device is None:
        connection.end.send(
            Warned("the trainer waits: other programs hold all of the accelerator's memory", holds_up=True)
        )
    while device is None:
        idle_in_set_up(connection.end, POLL_INTERVAL_S)
        device = start_devices(choice, connection.ranks)
    return device


def _adapt_to_device(
    charter: Charter, options: TrainerSetup, device: Device, ranks: Ranks
) -> tuple[Device, TrainerSetup]:
    """Return the device with its headroom, and the options completed by what the started device has shown.

    On a shared machine, this also starts the thread that reports the accelerator memory that the trainer holds.
    """
    # 8-bit states exist only for whole models, so such a trainer waits for other programs instead of sharding.
    free_bytes = device.free_bytes if options.inner_state == "full" else None
    setup = replace(
        options,
        devices=ranks.count,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        device_free_bytes=free_bytes or 0,
        is_private=options.dp is not None,
        has_bf16="bf16" in device.precisions,
        has_fp16="fp16" in device.precisions,
        is_integrated=device.is_integrated,
        memory_bytes=options.memory_bytes or device.memory_bytes,
    )
    if setup.on_accelerator:
        beside_others = replace(setup, device_free_bytes=device.free_bytes or 0)
        device = replace(device, headroom_bytes=spare_memory.headroom_bytes(charter, beside_others))
    if setup.is_shared and device.kind not in ("cpu", "mps"):
        threading.Thread(target=report_reserved, args=[torch.accelerator.current_device_index()], daemon=True).start()
    return device, setup


def _build_model(
    charter: Charter, setup: TrainerSetup, device: Device, state: Path, connection: Connection
) -> _BuiltModel:
    """Build the model in a form that fits the device."""
    is_sharded = memory_plan.is_sharded(charter, setup)
    if is_sharded and setup.inner_state == "8bit":
        raise DeviceError("--inner-state 8bit is for devices that have the whole model: leave it out, or --split whole")

    if charter.model.is_adapter:
        connection.report_busy("the trainer waits for the frozen weights")
        frozen_folder = connection.await_path(lambda node: await_frozen(node, state, charter.model))
        connection.report_busy("the trainer loads the frozen weights")
        model = map_adapted(frozen_folder, charter.model.adapter)
        layout = memory_plan.choose_adapter_layout(charter, setup)
        frozen = FrozenWeights(model, layout, device, connection.ranks, is_auto=setup.frozen == "auto")
        return _BuiltModel(model=model, is_sharded=is_sharded, frozen=frozen)

    mode_selector = MemoryModeSelector(charter, setup, device, connection.ranks)
    connection.report_busy("the trainer builds the model")
    with weightless():  # Random weights would take seconds to draw, and the Shared Base replaces them anyway.
        model = build_to_train(charter.model.config_json)
    if not is_sharded and mode_selector.memory_mode == "float32":  # The step allocates the other forms.
        with borrowing_spare_core(setup):
            fill_with_zeros(model)
    return _BuiltModel(model=model, is_sharded=is_sharded, mode_selector=mode_selector)


def _open_replay(scratch: Path, charter: Charter, seed: int, connection: Connection) -> ReplayText:
    """Wait a while for the replay corpus, if the run has one, because steps without it make the model forget."""
    replay = ReplayText(scratch, charter.training, seed)

    def wait(node: TrainerEnd) -> Path:
        replay.await_first(node)
        return scratch

    connection.await_path(wait)
    return replay


def _find_packed_text(data_files: Sequence[DataFile], charter: Charter) -> PackedText | None:
    """Return the peer's files as packed text, or None unless they were packed with this run's tokenizer."""
    packed = packed_among(data_files)
    if packed is None or packed.tokenizer_digest != charter.model.tokenizer_digest:
        return None
    return packed


def _find_model_files(
    config: TrainerConfig, charter: Charter, packed: PackedText | None, connection: Connection
) -> str:
    """Return the folder with the model's files, such as its tokenizer, or "" if there is none."""
    # The user may have named the model that the run began from. Otherwise, packed text comes with its tokenizer.
    folder = config.adopted
    if not folder and packed is not None:
        folder = str(packed.tokenizer)

    is_fetched_by_node = charter.model.files_digest or (charter.data.corpora and not folder)
    if is_fetched_by_node:
        if not mailbox.has_model_files(Path(config.scratch)):
            connection.report_busy("the trainer waits for the model's files: they come from other peers")
        return str(connection.await_path(lambda node: await_files(node, Path(config.state), charter.model)))
    if config.provided and not config.adopted:
        # The folder belongs to one of the run's corpora, which the run may withdraw before the export.
        return shutil.copytree(folder, mkdtemp(), dirs_exist_ok=True)
    return folder


def _differs_in_bos(packed: PackedText, reading: Reading, charter: Charter) -> bool:
    """Return whether text was packed with BOS tokens for a run without them, or the other way round."""
    if not reading.tokenizer:
        return False
    has_bos = packed.begins_with(reading.tokenizer.bos)
    return has_bos not in (None, charter.training.bos)


def _make_scorer(
    charter: Charter, reading: Reading, held_out: _HeldOutData, scratch: Path, connection: Connection
) -> Callable[[Any], Sequence[float]] | None:
    """Return the scorer for quality votes, or None if there is neither held-out text nor a held-out answer."""

    def warn(text: str) -> None:
        connection.end.send(Warned(text))

    length = charter.training.sequence_length
    answers = first_answers(held_out.chats, reading, length, held_out.remarks)
    if connection.ranks.is_first:
        leave_remarks(scratch, held_out.remarks.lines)
    if held_out.chats and not answers:
        warn(f"no held-out conversation counts in quality votes: none has an answer in {length:,} tokens")

    if not held_out.text and not answers:
        return None
    return make_vote_scorer(reading, held_out.text, length, connection.ranks, warn, answers)
