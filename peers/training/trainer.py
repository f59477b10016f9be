"""The built-in trainer: trains a causal LM on a folder of text. Run as `python -m peers.training.trainer CONFIG_JSON`.

The trainer reads the data and has no network. Its launcher (`swarm.sandbox`) leaves it only its data, its scratch
folder, and the socket and shared memory from its node process.
"""

import gc
import os
import shutil
import socket
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir, mkdtemp
from typing import TYPE_CHECKING, cast

import msgspec

from peers.machine.accelerator import Choice
from peers.machine.drivers import allocator_settings
from peers.machine.trainer_memory import shared_sequences
from peers.training.config import TrainerConfig
from peers.training.launcher import NODE_GONE
from swarm.clock import process_began_s, process_s
from swarm.errors import DeviceError, NetworkError, TapestryError
from swarm.net.lifeline import die_with_parent, ignore_stop_signals
from swarm.node.lifecycle.spawn import write_cause
from swarm.runtime.hub_code import forbid_hub_kernels

if TYPE_CHECKING:
    from peers.machine.accelerator import Device
    from peers.training.parallel import StartupData
    from swarm.diloco.ranks import Ranks
    from swarm.node.training.link import TrainerEnd


def main(work: Callable[[TrainerConfig], None]) -> None:
    """Runs a trainer or a gateway as a process, with the exit codes that its supervisor expects."""
    forbid_hub_kernels()
    config = msgspec.json.decode(sys.argv[1], type=TrainerConfig)
    if config.parent_pid:
        die_with_parent(config.parent_pid)
    ignore_stop_signals()
    try:
        work(config)
    except NetworkError:
        sys.exit(NODE_GONE)
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)
    os._exit(0)  # skips torch's cleanup, which would take seconds


def train(config: TrainerConfig) -> None:
    """Trains until the node stops, then writes the Shared Base."""
    gc.disable()  # until the model is built: imports make no garbage, and collections would take a second
    os.environ.update(allocator_settings(Path("/")) | os.environ)
    import torch

    from peers.data.formats.remarks import Remarks
    from peers.data.gather import read_beginnings
    from peers.data.handover import leave_remarks
    from peers.data.shards.chat_files import has_conversations
    from peers.data.shards.mixture import Mixture
    from peers.machine import needs
    from peers.machine.device import report_reserved
    from peers.models.chat_scoring import first_answers
    from peers.models.files import await_files, await_frozen
    from peers.models.lora.adapter_folder import save_adapter
    from peers.models.lora.frozen import mapped
    from peers.models.packing import PackedText, packed_among
    from peers.models.reading import read_as
    from peers.models.scoring import MAX_SCORED_BYTES
    from peers.models.weights import adopted_buffers, save_model
    from peers.training.context import TrainerContext
    from peers.training.frozen_weights import FrozenWeights
    from peers.training.held_out import make_vote_scorer
    from peers.training.inner_loop import broadcast_path, train_on_tokens
    from peers.training.memory_modes import MemoryModeSelector
    from peers.training.step import model_for
    from swarm.charter import files
    from swarm.diloco.ranked_end import RankedEnd
    from swarm.node.training.messages import Busy, Warned
    from swarm.node.training.shared_vectors import SharedVectors
    from swarm.storage.disk import disk_errors

    options = config.options
    torch.set_num_threads(options.threads_of_rank)
    node, begun, ranks = _begin(config)
    end = node if node is not None and ranks.count == 1 else RankedEnd(node, ranks)
    link = cast("TrainerEnd", node)  # for `broadcast_path`, which calls only on rank 0
    given, remarks = begun.given, Remarks()
    held_chats = dict.fromkeys(filter(has_conversations, given.held_out))
    held_out = read_beginnings([file for file in given.held_out if file not in held_chats], MAX_SCORED_BYTES, remarks)
    charter = files.decode_toml(begun.charter).charter
    device = _start(options.found_kind, ranks, end)
    # 8-bit states exist only for whole models, so such a trainer rather waits for other programs than shards.
    free_bytes = device.free_bytes if options.inner_state == "full" else None
    choices = replace(
        options,
        devices=ranks.count,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        device_free_bytes=free_bytes or 0,
        is_private=options.dp is not None,
        has_bf16="bf16" in device.precisions,
        memory_bytes=options.memory_bytes or device.memory_bytes,
    )
    if choices.on_accelerator:
        beside_others = replace(choices, device_free_bytes=device.free_bytes or 0)
        device = replace(device, headroom_bytes=needs.headroom_bytes(charter, beside_others))
    if choices.is_shared and device.kind not in ("cpu", "mps"):
        threading.Thread(target=report_reserved, args=[torch.accelerator.current_device_index()], daemon=True).start()
    is_sharded = needs.is_sharded(charter, choices)
    if is_sharded and options.inner_state == "8bit":
        raise DeviceError("--inner-state 8bit is for devices that have the whole model: leave it out, or --split whole")
    mode_selector = None if charter.model.is_adapter else MemoryModeSelector(charter, choices, device, ranks)
    if mode_selector is None:
        end.send(Busy("the trainer waits for the frozen weights"))
        frozen = broadcast_path(ranks, lambda: await_frozen(link, Path(config.state), charter.model))
        end.send(Busy("the trainer loads the frozen weights"))
        model = mapped(frozen, charter.model.adapter)
        weights = FrozenWeights(
            model, needs.holding_of(charter, choices), device, ranks, is_auto=options.frozen == "auto"
        )
    else:
        end.send(Busy("the trainer builds the model"))
        model, weights = (
            model_for(charter.model.config_json, is_sharded=is_sharded, memory_mode=mode_selector.memory_mode),
            None,
        )
    gc.freeze()
    gc.enable()
    packed = packed_among(given.trained)
    if packed is not None and packed.tokenizer_digest != charter.model.tokenizer_digest:
        packed = None  # packed for a run with another tokenizer: the text is used instead
    scratch = Path(config.scratch) if config.scratch else Path(gettempdir())
    provided = None
    if config.provided:
        provided = text = Mixture(scratch, charter.training, options.seed)

        end.send(Busy("the trainer waits for the run's text: its first shard comes from other peers"))
        packed = PackedText(broadcast_path(ranks, lambda: text.await_first(link)))
    folder = config.adopted or ("" if packed is None else str(packed.tokenizer))
    if charter.model.files_digest or (charter.data.corpora and not folder):
        end.send(Busy("the trainer waits for the model's files: they come from other peers"))
        folder = str(broadcast_path(ranks, lambda: await_files(link, Path(config.state), charter.model)))
    elif provided is not None and not config.adopted:  # the run may withdraw that corpus before the export
        folder = shutil.copytree(folder, mkdtemp(), dirs_exist_ok=True)
    end.send(Busy("the trainer sets the model up"))
    reading = read_as(charter.model, model.config, folder, bos=charter.training.bos)
    has_bos = packed.begins_with(reading.words.bos) if provided is None and packed and reading.words else None
    if has_bos not in (None, charter.training.bos):
        packed = None  # packed with BOS for a run without it, or the other way round
    model_files = Path(folder) if folder else None
    model.load_state_dict(adopted_buffers(charter.model, model_files), strict=False)
    length = charter.training.sequence_length
    answers = first_answers(list(held_chats), reading, length, remarks)
    if ranks.is_first:
        leave_remarks(scratch, remarks.lines)
    if held_chats and not answers:
        end.send(Warned(f"no held-out conversation counts in quality votes: none has an answer in {length:,} tokens"))
    score = make_vote_scorer(reading, held_out, length, ranks, lambda text: end.send(Warned(text)), answers)
    shared = SharedVectors(config.shared_fd, config.file_fd)
    run = TrainerContext(
        charter=charter,
        options=options,
        given=given,
        packed=packed,
        provided=provided,
        reading=reading,
        model=model,
        frozen=weights,
        mode_selector=mode_selector,
        device=device,
        end=end,
        shared=shared,
        score=score if held_out or answers else None,
        scratch=scratch,
        ranks=ranks,
        is_sharded=is_sharded,
    )
    if options.dp is None:
        base_N = train_on_tokens(run, Path(config.packed))
    else:
        from peers.training.private_loop import train_on_examples

        base_N = train_on_examples(run, options.dp)
    if ranks.is_first:
        del model, weights, run  # the export needs their memory
        gc.unfreeze()
        gc.collect()
        with disk_errors(Path(config.export)):
            save = save_adapter if charter.model.is_adapter else save_model
            save(charter.model, base_N, model_files, Path(config.export))


def _begin(config: TrainerConfig) -> "tuple[TrainerEnd | None, StartupData, Ranks]":
    """The first rank's link to the node, the data that all ranks begin with, and this rank's place."""

    from peers.data.handover import take_over
    from peers.training.parallel import StartupData, meet, rank_and_world_size
    from swarm.charter import files
    from swarm.node.training.link import TrainerEnd
    from swarm.node.training.messages import Imported

    if rank_and_world_size()[0] != 0:
        node = None
    else:
        node = TrainerEnd(socket.socket(fileno=config.control_fd))
        node.send(Imported(process_s() - process_began_s()))

    def hear() -> StartupData:
        assert node is not None, "only rank 0 has a link to the node"
        return StartupData(given=take_over(Path(config.data)), charter=node.await_charter())

    def batch_size(begun: StartupData) -> int:
        return shared_sequences(files.decode_toml(begun.charter).charter.training)

    begun, ranks = meet(config.options.found_kind, hear, batch_size)
    return node, begun, ranks


def _start(choice: Choice, ranks: "Ranks", end: "TrainerEnd") -> "Device":
    """Starts each rank's device. Waits while one is so full that its driver cannot start."""
    from peers.training.attempts import POLL_INTERVAL_S
    from peers.training.context import idle_in_set_up
    from peers.training.parallel import start_devices
    from swarm.node.training.messages import Warned

    if (device := start_devices(choice, ranks)) is None:
        end.send(Warned("the trainer waits: other programs hold all of the accelerator's memory", holds_up=True))
    while device is None:
        idle_in_set_up(end, POLL_INTERVAL_S)
        device = start_devices(choice, ranks)
    return device


if __name__ == "__main__":
    main(train)
