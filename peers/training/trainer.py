"""The built-in trainer: trains a causal LM on a folder of text. Run as `python -m peers.training.trainer CONFIG_JSON`.

The trainer reads the data and has no network. Its launcher (`swarm.sandbox`) leaves it only its data, its scratch
folder, and the socket and shared memory from its node process.

This module sets the trainer up, hands over to `inner_loop.py` or `private_loop.py`, and exports the result. Slow
imports happen inside functions, because the gateway shares `main`, and because torch must see the allocator's settings.

With several devices, this module runs once for each, as a *rank*. Only the first rank talks to the node. The text is
the peer's own, which may already be *packed* into tokens, or else it is *provided* by the run as shards of tokens.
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
from typing import TYPE_CHECKING, Any, cast

import msgspec

from peers.machine.accelerator import DeviceChoice
from peers.machine.drivers import allocator_settings
from peers.machine.trainer_memory import divisible_sequences
from peers.training.config import TrainerConfig
from peers.training.launcher import NODE_GONE
from swarm.clock import process_began_s, process_s
from swarm.errors import DeviceError, NetworkError, TapestryError
from swarm.net.lifeline import die_with_parent, ignore_stop_signals
from swarm.node.lifecycle.spawn import write_cause
from swarm.runtime.hub_code import forbid_hub_kernels

if TYPE_CHECKING:
    from collections.abc import Sequence

    from peers.data.formats.remarks import Remarks
    from peers.data.gather import DataFile
    from peers.machine.accelerator import Device
    from peers.machine.trainer_memory import TrainerSetup
    from peers.models.packing import PackedText
    from peers.models.reading import Reading
    from peers.training.parallel import StartupData
    from swarm.charter.manifest import Charter
    from swarm.diloco.ranks import Ranks
    from swarm.node.training.link import TrainerEnd


def main(work: Callable[[TrainerConfig], None]) -> None:
    """Run a trainer or a gateway as a process, with the exit codes that its supervisor expects."""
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
    """Set the trainer up, train until the node stops, and then export the Shared Base."""
    gc.disable()  # until the model is built: imports make no garbage, and collections would take a second
    os.environ.update(allocator_settings(Path("/")) | os.environ)
    import torch

    from peers.data.formats.remarks import Remarks
    from peers.data.gather import read_beginnings
    from peers.data.shards.chat_files import has_conversations
    from peers.data.shards.mixture import Mixture
    from peers.machine import memory_plan
    from peers.models.files import await_files, await_frozen
    from peers.models.lora.adapter_folder import save_adapter
    from peers.models.lora.frozen import map_adapted
    from peers.models.packing import PackedText, packed_among
    from peers.models.reading import read_as
    from peers.models.scoring import MAX_SCORED_BYTES
    from peers.models.weights import adopted_buffers, save_model
    from peers.training.context import TrainerContext
    from peers.training.frozen_weights import FrozenWeights
    from peers.training.inner_loop import broadcast_path, train_on_tokens
    from peers.training.memory_modes import MemoryModeSelector
    from peers.training.step import model_for
    from swarm.charter import files
    from swarm.diloco.ranked_end import RankedEnd
    from swarm.node.training.messages import Busy
    from swarm.node.training.shared_vectors import SharedVectors
    from swarm.storage.disk import disk_errors

    # Connect to the node and to the other ranks.
    options = config.options
    torch.set_num_threads(options.threads_of_rank)
    node, startup, ranks = _connect(config)
    end = node if node is not None and ranks.count == 1 else RankedEnd(node, ranks)
    link = cast("TrainerEnd", node)  # only used through `broadcast_path`, and so only on rank 0

    data = startup.data
    remarks = Remarks()
    held_out_chats = dict.fromkeys(filter(has_conversations, data.held_out))
    held_out_files = [file for file in data.held_out if file not in held_out_chats]
    held_out_text = read_beginnings(held_out_files, MAX_SCORED_BYTES, remarks)
    charter = files.decode_toml(startup.charter).charter

    # Start the device, and build the model in a form that fits it.
    device = _start_device(options.found_kind, ranks, end)
    device, setup = _adapt_to_device(charter, options, device, ranks)
    is_sharded = memory_plan.is_sharded(charter, setup)
    if is_sharded and options.inner_state == "8bit":
        raise DeviceError("--inner-state 8bit is for devices that have the whole model: leave it out, or --split whole")

    mode_selector = None
    frozen = None
    if charter.model.is_adapter:
        end.send(Busy("the trainer waits for the frozen weights"))
        frozen_folder = broadcast_path(ranks, lambda: await_frozen(link, Path(config.state), charter.model))
        end.send(Busy("the trainer loads the frozen weights"))
        model = map_adapted(frozen_folder, charter.model.adapter)
        adapter_layout = memory_plan.choose_adapter_layout(charter, setup)
        frozen = FrozenWeights(model, adapter_layout, device, ranks, is_auto=options.frozen == "auto")
    else:
        mode_selector = MemoryModeSelector(charter, setup, device, ranks)
        end.send(Busy("the trainer builds the model"))
        model = model_for(charter.model.config_json, is_sharded=is_sharded, memory_mode=mode_selector.memory_mode)
    gc.freeze()
    gc.enable()

    # Find the text.
    packed = packed_among(data.trained)
    if packed is not None and packed.tokenizer_digest != charter.model.tokenizer_digest:
        packed = None  # it was packed for a run with another tokenizer, so the text is used instead
    scratch = Path(config.scratch) if config.scratch else Path(gettempdir())
    provided = None
    if config.provided:
        mixture = Mixture(scratch, charter.training, options.seed)
        end.send(Busy("the trainer waits for the run's text: its first shard comes from other peers"))
        packed = PackedText(broadcast_path(ranks, lambda: mixture.await_first(link)))
        provided = mixture

    # Find the folder with the model's files, such as its tokenizer. `adopted` names the model that the run began from.
    folder = config.adopted
    if not folder and packed is not None:
        folder = str(packed.tokenizer)
    if charter.model.files_digest or (charter.data.corpora and not folder):
        end.send(Busy("the trainer waits for the model's files: they come from other peers"))
        folder = str(broadcast_path(ranks, lambda: await_files(link, Path(config.state), charter.model)))
    elif provided is not None and not config.adopted:  # the run may withdraw that corpus before the export
        folder = shutil.copytree(folder, mkdtemp(), dirs_exist_ok=True)
    model_files = Path(folder) if folder else None

    end.send(Busy("the trainer sets the model up"))
    reading = read_as(charter.model, model.config, folder, bos=charter.training.bos)
    if provided is None and packed is not None and _differs_in_bos(packed, reading, charter):
        packed = None
    model.load_state_dict(adopted_buffers(charter.model, model_files), strict=False)
    score = _make_scorer(charter, reading, held_out_text, list(held_out_chats), remarks, scratch, ranks, end)

    run = TrainerContext(
        charter=charter,
        options=options,
        data=data,
        packed=packed,
        provided=provided,
        reading=reading,
        model=model,
        frozen=frozen,
        mode_selector=mode_selector,
        device=device,
        end=end,
        shared=SharedVectors(config.shared_fd, config.file_fd),
        score=score,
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
        del model, frozen, run  # the export needs their memory
        gc.unfreeze()
        gc.collect()
        with disk_errors(Path(config.export)):
            save = save_adapter if charter.model.is_adapter else save_model
            save(charter.model, base_N, model_files, Path(config.export))


def _connect(config: TrainerConfig) -> "tuple[TrainerEnd | None, StartupData, Ranks]":
    """Return the link to the node (None except on the first rank), the startup data, and the connected ranks."""
    from peers.data.handover import take_over
    from peers.training.parallel import StartupData, rank_and_world_size, rendezvous
    from swarm.charter import files
    from swarm.node.training.link import TrainerEnd
    from swarm.node.training.messages import Imported

    rank, _ = rank_and_world_size()
    node = None
    if rank == 0:
        node = TrainerEnd(socket.socket(fileno=config.control_fd))
        node.send(Imported(process_s() - process_began_s()))

    def receive() -> StartupData:
        assert node is not None, "only rank 0 has a link to the node"
        return StartupData(data=take_over(Path(config.data)), charter=node.await_charter())

    def batch_size(startup: StartupData) -> int:
        return divisible_sequences(files.decode_toml(startup.charter).charter.training)

    startup, ranks = rendezvous(config.options.found_kind, receive, batch_size)
    return node, startup, ranks


def _start_device(choice: DeviceChoice, ranks: "Ranks", end: "TrainerEnd") -> "Device":
    """Start each rank's device, waiting while one is so full that its driver cannot start."""
    from peers.training.attempts import POLL_INTERVAL_S
    from peers.training.context import idle_in_set_up
    from peers.training.parallel import start_devices
    from swarm.node.training.messages import Warned

    device = start_devices(choice, ranks)
    if device is None:
        end.send(Warned("the trainer waits: other programs hold all of the accelerator's memory", holds_up=True))
    while device is None:
        idle_in_set_up(end, POLL_INTERVAL_S)
        device = start_devices(choice, ranks)
    return device


def _adapt_to_device(
    charter: "Charter", options: "TrainerSetup", device: "Device", ranks: "Ranks"
) -> "tuple[Device, TrainerSetup]":
    """Return the device with its headroom, and the options completed by what the started device has shown.

    On a shared machine, this also starts the thread that reports the accelerator memory that the trainer holds.
    """
    import torch

    from peers.machine import spare_memory
    from peers.machine.device import report_reserved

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
        memory_bytes=options.memory_bytes or device.memory_bytes,
    )
    if setup.on_accelerator:
        beside_others = replace(setup, device_free_bytes=device.free_bytes or 0)
        device = replace(device, headroom_bytes=spare_memory.headroom_bytes(charter, beside_others))
    if setup.is_shared and device.kind not in ("cpu", "mps"):
        threading.Thread(target=report_reserved, args=[torch.accelerator.current_device_index()], daemon=True).start()
    return device, setup


def _differs_in_bos(packed: "PackedText", reading: "Reading", charter: "Charter") -> bool:
    """Return whether text was packed with BOS tokens for a run without them, or the other way round."""
    if not reading.tokenizer:
        return False
    has_bos = packed.begins_with(reading.tokenizer.bos)
    return has_bos not in (None, charter.training.bos)


def _make_scorer(
    charter: "Charter",
    reading: "Reading",
    text: bytes,
    chats: "list[DataFile]",
    remarks: "Remarks",
    scratch: Path,
    ranks: "Ranks",
    end: "TrainerEnd",
) -> "Callable[[Any], Sequence[float]] | None":
    """Return the scorer for quality votes, or None if there is neither held-out text nor a held-out answer."""
    from peers.data.handover import leave_remarks
    from peers.models.chat_scoring import first_answers
    from peers.training.held_out import make_vote_scorer
    from swarm.node.training.messages import Warned

    length = charter.training.sequence_length
    answers = first_answers(chats, reading, length, remarks)
    if ranks.is_first:
        leave_remarks(scratch, remarks.lines)
    if chats and not answers:
        end.send(Warned(f"no held-out conversation counts in quality votes: none has an answer in {length:,} tokens"))

    if not text and not answers:
        return None
    return make_vote_scorer(reading, text, length, ranks, lambda warning: end.send(Warned(warning)), answers)


if __name__ == "__main__":
    main(train)
