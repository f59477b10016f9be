"""Predicts from a charter what a run needs of a peer's machine, and chooses the settings with which it fits.

There are two settings. The *placement* says whether each of the node's large vectors is kept in memory or in a file.
The *memory mode* is the way in which the trainer holds the model. From the fastest to the smallest, the modes are:

    float32   ordinary training, with the whole model or an FSDP shard on each *rank* (one process for each device)
    lean      bf16 weights and gradients, and an 8-bit optimizer state
    streamed  like lean, but the model stays in host memory, and its layers visit the accelerator one by one

An *adapter run* trains only LoRA matrices, and chooses a format for its frozen weights instead of a memory mode.

`needs_of` is the entry point. The parameter `choices` always holds the user's options and the facts about the machine.
All figures are peaks, and `make lab NAME=billion` compares them with real peers. Nothing slow is imported, so that a
peer can refuse a run before torch is loaded.
"""

import math
from dataclasses import dataclass

from peers.machine import trainer_memory
from peers.machine.accelerator import FrozenFormat, MemoryMode
from peers.machine.step_memory import kept_bytes, shape_of
from peers.machine.trainer_memory import (
    DRIVER_BYTES,
    AdapterLayout,
    PeakMemory,
    TrainerSetup,
    inner_state_bytes,
    ranks_of,
)
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.sizes import FLOAT_BYTES, part_bytes, result_bytes, state_bytes
from swarm.storage import write_budget
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement, choose_placement, footprint

KEPT_RESULTS = 9
"""The number of rounds whose results are on the disk at once."""
_RESIDUAL_BYTES = 1
"""The size of an element of the saved residual, which is int8."""
_DEADLINE_FACTOR = 2
"""A round lasts at most this many times as long as the charter's slowest link needs."""
_MASKED_BYTES = 2
"""The size of an element of an update under secure aggregation."""

_LOGS_BYTES = 32 * 10**6
"""The size of the two files of events."""
_NODE_BYTES = 190 * 10**6
"""The memory of the supervisor, the node and the daemon, without any vector."""
_USABLE_SHARE = 0.9
"""The share of any memory that a peer plans with, because an allocator cannot use all of it and other programs grow."""
_ATTENTION_SCORE_BYTES = 6
"""What a layer keeps for each attention score on MPS, which has no fused kernel for training."""
_ON_A_CPU = TrainerSetup()


@dataclass(frozen=True, kw_only=True)
class Needs:
    """The resources that one peer needs at its peak, and the settings that these figures assume."""

    parameters: int
    node_bytes: int
    """The memory that only the node holds."""
    shared_bytes: int
    """The memory of the vectors that both the node and the trainer map."""
    trainer_bytes: int
    """The host memory that only the trainer holds."""
    accelerator_bytes: int
    """The memory on each accelerator for the smallest possible step, or 0 if the CPU trains."""
    disk_bytes: int
    """The size of the state folder once the run is under way, without the files that keep growing (`daily.py`)."""
    round_bytes: int
    """The bytes sent in each round if the run's founding peers share the work equally. About as many are received."""
    min_link_bps: float
    """Rounds do not wait for a peer whose link is slower than this."""
    frozen: FrozenFormat | None = None
    """The format of the frozen weights, if the peer trains an adapter."""
    memory_mode: MemoryMode | None = None
    """The memory mode, if the built-in trainer trains all weights."""
    placement: Placement = IN_MEMORY
    round_written_bytes: int = 0
    """The bytes written in each round to the files that hold vectors."""
    without_files_bytes: int = 0
    """The free memory with which, in this memory mode, no vector would be kept in a file."""

    @property
    def memory_bytes(self) -> int:
        """The host memory for all of the peer's processes."""
        return self.node_bytes + self.shared_bytes + self.trainer_bytes

    def round_s(self, link_bps: float) -> float:
        """Return the seconds in which a link carries one round, in both directions at the same time."""
        return 8 * self.round_bytes / link_bps


def needs_of(charter: Charter, choices: TrainerSetup = _ON_A_CPU) -> Needs:
    """Choose a memory mode and a placement for a peer, and return what the run then needs."""
    has_trainer = choices.has_trainer
    memory_mode = choose_memory_mode(charter, choices)
    trainer = _trainer_peak(charter, choices, memory_mode)
    placement = choose_placement(charter, _memory_for_vectors(choices, trainer), has_trainer=has_trainer)
    vectors = footprint(charter, placement, has_trainer=has_trainer)
    vectors_in_memory = footprint(charter, IN_MEMORY, has_trainer=has_trainer)

    peers = max(2, len(charter.genesis.peers))
    sent_bytes, _ = round_traffic(charter, participants=peers, trainers=peers, owned=1 / peers, trains=True)
    round_bytes = round(sent_bytes)
    deadlines = charter.deadlines
    if deadlines.slowest_bps:
        min_link_bps = deadlines.slowest_bps / _DEADLINE_FACTOR
    else:
        min_link_bps = 8 * round_bytes / deadlines.ceiling_s

    is_adapter = charter.model.is_adapter
    return Needs(
        parameters=charter.model.parameters,
        node_bytes=_NODE_BYTES + vectors.own_bytes,
        shared_bytes=vectors.shared_bytes,
        trainer_bytes=trainer.host_bytes,
        accelerator_bytes=trainer.accelerator_bytes,
        disk_bytes=_persistent_disk_bytes(charter, choices, memory_mode) + vectors.file_bytes,
        round_bytes=round_bytes,
        min_link_bps=min_link_bps,
        frozen=choose_adapter_layout(charter, choices).form if is_adapter and has_trainer else None,
        memory_mode=memory_mode if choices.is_built_in and not is_adapter else None,
        placement=placement,
        round_written_bytes=vectors.written_bytes,
        without_files_bytes=math.ceil(
            (_NODE_BYTES + trainer.host_bytes + vectors_in_memory.memory_bytes) / _USABLE_SHARE
        ),
    )


def available_memory_modes(charter: Charter, choices: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the memory modes that such a peer can use in this run, the fastest first."""
    is_plain_training = charter.training.mode == "diloco" and not (charter.model.is_adapter or choices.is_private)
    wants_sharding = choices.split == "parts" and ranks_of(charter, choices) > 1  # "parts" asks for FSDP
    if not is_plain_training or not choices.is_built_in or wants_sharding:
        return ("float32",)
    can_stream = choices.on_accelerator and choices.found_kind != "mps" and shape_of(charter.model).is_chain
    return ("float32", "lean", "streamed") if can_stream else ("float32", "lean")


def choose_memory_mode(charter: Charter, choices: TrainerSetup) -> MemoryMode:
    """Return the memory mode that was asked for if it is available, else the fastest that fits, else the smallest."""
    modes = available_memory_modes(charter, choices)
    if choices.memory_mode != "auto" and choices.memory_mode in modes:
        return choices.memory_mode
    if len(modes) == 1 or (choices.on_accelerator and not choices.device_bytes):
        return "float32"

    peaks: dict[MemoryMode, PeakMemory] = {mode: _trainer_peak(charter, choices, mode) for mode in modes}
    if choices.on_accelerator:
        modes = _modes_for_accelerator(charter, choices, peaks)

    # Files wear the disk for as long as the run lasts, so a slower mode that keeps the vectors in memory is better.
    for placement in (IN_MEMORY, IN_FILES):
        for mode in modes:
            left_bytes = _memory_for_vectors(choices, peaks[mode])
            if left_bytes is None or footprint(charter, placement, has_trainer=True).memory_bytes <= left_bytes:
                return mode
    return min(modes, key=lambda mode: peaks[mode].host_bytes)


def _modes_for_accelerator(
    charter: Charter, choices: TrainerSetup, peaks: dict[MemoryMode, PeakMemory]
) -> tuple[MemoryMode, ...]:
    """Return those of the modes in `peaks` that suit the accelerator's memory, or else the last and smallest one."""
    # A mode may fill the whole device, because a trainer whose memory runs out falls back to the next mode.
    fitting: list[MemoryMode] = [
        mode for mode, peak in peaks.items() if mode != "streamed" and peak.accelerator_bytes <= choices.device_bytes
    ]
    if not fitting:
        return tuple(peaks)[-1:]

    # Recomputing activations costs more time than lean weights do, so float32 is preferred only if it needs no
    # activation checkpointing. Shards are exempt, because they are always checkpointed.
    shape = shape_of(charter.model)
    activation_bytes = kept_bytes(shape, charter.training.sequence_length)
    activation_bytes += shape.layers * _attention_scores_bytes(charter, choices)
    free_bytes = min(choices.device_bytes, _free_device_bytes(choices))
    keeps_activations = peaks["float32"].accelerator_bytes + activation_bytes <= _USABLE_SHARE * free_bytes
    prefers_float32 = keeps_activations or ("float32" in fitting and _shards_float32(charter, choices))
    if "lean" in fitting and not prefers_float32:
        return ("lean",)
    return tuple(fitting)


def headroom_bytes(charter: Charter, choices: TrainerSetup) -> int:
    """Return the accelerator memory that the trainer should leave free.

    On a machine that its owner also uses, this is up to a tenth of the device. A Mac's GPU uses host memory, so there
    it also includes whatever the host cannot spare.
    """
    memory_mode = choose_memory_mode(charter, choices)
    left_bytes = _free_device_bytes(choices) - _trainer_peak(charter, choices, memory_mode).accelerator_bytes
    headroom = 0
    if choices.found_kind == "mps":
        spare_bytes = max(0, spare_memory_bytes(charter, choices, memory_mode))
        headroom = max(headroom, left_bytes - spare_bytes)
    if choices.is_shared:
        # Never take more than half of what the smallest step leaves, or a run that fits the card would wait for ever.
        headroom = max(headroom, min(choices.device_bytes // 10, left_bytes // 2))
    return headroom


def _free_device_bytes(choices: TrainerSetup) -> int:
    """Return the accelerator's free memory as it was before the driver took its part."""
    return choices.device_free_bytes + DRIVER_BYTES if choices.device_free_bytes else choices.device_bytes


def fallback_memory_modes(charter: Charter, choices: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the smaller memory modes that a running trainer can switch to, while the node's vectors stay in place."""
    modes = available_memory_modes(charter, choices)
    planned_mode = needs_of(charter, choices).memory_mode
    if choices.memory_mode != "auto" or planned_mode is None or is_sharded(charter, choices):
        return ()

    has_host_memory = not choices.memory_bytes or spare_memory_bytes(charter, choices, "streamed") >= 0
    may_stream = has_host_memory and ranks_of(charter, choices) == 1
    smaller_modes = modes[modes.index(planned_mode) + 1 :]
    return tuple(mode for mode in smaller_modes if mode != "streamed" or may_stream)


def spare_memory_bytes(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the host memory that the peer has left with its trainer in this mode. It may be negative."""
    planned = needs_of(charter, choices)
    node_bytes = planned.node_bytes + planned.shared_bytes
    return choices.memory_bytes - node_bytes - _trainer_peak(charter, choices, memory_mode).host_bytes


def choose_adapter_layout(charter: Charter, choices: TrainerSetup) -> AdapterLayout:
    """Return the best way to hold an adapter run's model that fits, or else the smallest."""
    formats: tuple[FrozenFormat, ...] = ("bf16", "nf4") if choices.frozen == "auto" else (choices.frozen,)
    # On a CPU bf16 only halves the time, which is not worth the loss that it causes in models of another type.
    uses_bf16 = choices.has_bf16 and (choices.on_accelerator or charter.model.dtype == "bfloat16")
    precision = "bf16" if uses_bf16 else "fp32"
    checkpointing_options = (True,) if choices.on_accelerator else (False, True)

    for frozen_format in formats:
        for computes_twice in checkpointing_options:
            layout = AdapterLayout(frozen_format, precision, computes_twice)
            if _adapter_fits(charter, choices, layout):
                return layout
    return AdapterLayout(formats[-1], precision, computes_twice=True)


def _adapter_fits(charter: Charter, choices: TrainerSetup, layout: AdapterLayout) -> bool:
    peak = trainer_memory.adapter_peak(charter, choices, layout)
    if peak.accelerator_bytes > _usable_device_bytes(choices):
        return False
    if choices.on_accelerator and choices.found_kind != "mps":
        return True
    # On a CPU or a Mac, everything is in host memory.
    node_bytes = _NODE_BYTES + footprint(charter, IN_MEMORY, has_trainer=True).memory_bytes
    return node_bytes + peak.host_bytes + peak.accelerator_bytes <= _USABLE_SHARE * choices.memory_bytes


def is_sharded(charter: Charter, choices: TrainerSetup) -> bool:
    """Return whether each rank gets a part of the model (FSDP). By default it does if the whole does not fit."""
    return choose_memory_mode(charter, choices) == "float32" and _shards_float32(charter, choices)


def _shards_float32(charter: Charter, choices: TrainerSetup) -> bool:
    """Return whether the model would be sharded if the trainer were in float32 mode."""
    if ranks_of(charter, choices) == 1 or charter.model.is_adapter:
        return False
    if choices.split != "auto":
        return choices.split == "parts"
    whole_bytes = trainer_memory.float32_peak(charter, choices, is_sharded=False).accelerator_bytes
    return whole_bytes > _usable_device_bytes(choices)


def _usable_device_bytes(choices: TrainerSetup) -> float:
    return _USABLE_SHARE * (choices.device_free_bytes or choices.device_bytes)


def _attention_scores_bytes(charter: Charter, choices: TrainerSetup) -> int:
    """Return the size of one layer's attention scores for one sequence. Only MPS stores them."""
    if choices.found_kind != "mps" or not choices.is_built_in:
        return 0
    return _ATTENTION_SCORE_BYTES * shape_of(charter.model).heads * charter.training.sequence_length**2


def _trainer_peak(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    """Return the trainer's peak memory, including the peculiarities of a Mac."""
    host_bytes, accelerator_bytes = _generic_trainer_peak(charter, choices, memory_mode)
    accelerator_bytes += 2 * _attention_scores_bytes(charter, choices)  # the scores and their gradient
    if choices.found_kind == "mps" and accelerator_bytes > 0:
        # A Mac's GPU uses host memory, in which the driver has already been allowed for.
        host_bytes += accelerator_bytes - DRIVER_BYTES
    return PeakMemory(host_bytes, accelerator_bytes)


def _generic_trainer_peak(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    if not choices.has_trainer:
        return PeakMemory(0, 0)
    if choices.is_gateway:
        return trainer_memory.gateway_peak(charter)
    if charter.model.is_adapter:
        return trainer_memory.adapter_peak(charter, choices, choose_adapter_layout(charter, choices))
    match memory_mode:
        case "float32":
            return trainer_memory.float32_peak(charter, choices, is_sharded=_shards_float32(charter, choices))
        case "lean":
            return trainer_memory.lean_peak(charter, choices)
        case "streamed":
            return trainer_memory.streamed_peak(charter, choices)


def _memory_for_vectors(choices: TrainerSetup, trainer: PeakMemory) -> int | None:
    """Return the host memory that is left for the node's vectors, or None if it is unknown."""
    if not choices.memory_bytes:
        return None
    return round(_USABLE_SHARE * choices.memory_bytes) - _NODE_BYTES - trainer.host_bytes


def _persistent_disk_bytes(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the size of the state folder's files that remain when the peer stops."""
    parameters = charter.model.parameters
    fragments = charter.training.fragments  # each round averages one fragment of the model
    state_element_bytes = state_bytes(charter.outer)
    result_element_bytes = result_bytes(charter.reduce)

    # A state is the Shared Base with the outer optimizer's state, and a result is the mean update of one round.
    # One more checkpoint exists while it is being written. A bootstrap node also has the initial weights.
    states = choices.checkpoints + 1
    if charter.model.is_from_folder:
        states += 1

    results: float = KEPT_RESULTS
    if choices.has_trainer:
        # All results since the last checkpoint are kept, and two rounds may pass while the next one is written.
        checkpoint_bytes = state_element_bytes * parameters
        round_result_bytes = result_element_bytes * parameters / fragments
        replayed_rounds = write_budget.checkpoint_rounds(charter, checkpoint_bytes, round_result_bytes) + 2
        results = max(KEPT_RESULTS, replayed_rounds / fragments)

    # Besides states and results, there are the residual and an export of the Shared Base.
    parameter_bytes = states * state_element_bytes + results * result_element_bytes + _RESIDUAL_BYTES + FLOAT_BYTES
    if not choices.has_trainer:
        return _LOGS_BYTES + round(parameter_bytes * parameters)

    parameter_bytes += inner_state_bytes(charter, choices, memory_mode)
    if choices.is_gateway:
        parameter_bytes += FLOAT_BYTES / fragments  # the weights that its job last handed over
    return _LOGS_BYTES + round(parameter_bytes * parameters) + charter.model.adapter.frozen_bytes


def round_traffic(
    charter: Charter, *, participants: float, trainers: float, owned: float, trains: bool
) -> tuple[float, float]:
    """Return the bytes that a peer sends and receives in one all-reduce.

    Args:
        participants: the number of peers in its group, including itself.
        trainers: the number of those that contribute an update.
        owned: the share of the chunks that it averages.
        trains: whether it contributes an update itself.
    """
    elements = charter.model.parameters / charter.training.fragments
    update_bytes = _MASKED_BYTES if isinstance(charter.aggregation, SecureSum) else part_bytes(charter.reduce)
    mean_bytes = result_bytes(charter.reduce)
    own_updates = 1 if trains else 0
    # It sends its update to the other owners and its means to all others, and receives the converse.
    sent = own_updates * (1 - owned) * update_bytes + owned * (participants - 1) * mean_bytes
    received = owned * (trainers - own_updates) * update_bytes + (1 - owned) * mean_bytes
    return elements * sent, elements * received
