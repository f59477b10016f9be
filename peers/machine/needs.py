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
from peers.machine.step_memory import shape_of, uncheckpointed_extra_bytes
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


def needs_of(charter: Charter, setup: TrainerSetup = _ON_A_CPU) -> Needs:
    """Choose a memory mode and a placement for a peer, and return what the run then needs."""
    has_trainer = setup.has_trainer
    memory_mode = choose_memory_mode(charter, setup)
    trainer = _trainer_peak(charter, setup, memory_mode)
    placement = choose_placement(charter, _memory_for_vectors(setup, trainer), has_trainer=has_trainer)
    vectors = footprint(charter, placement, has_trainer=has_trainer)
    vectors_in_memory = footprint(charter, IN_MEMORY, has_trainer=has_trainer)

    peers = max(2, len(charter.genesis.peers))
    sent_bytes, _ = round_traffic(charter, participants=peers, trainers=peers, owned_share=1 / peers, trains=True)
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
        disk_bytes=_persistent_disk_bytes(charter, setup, memory_mode) + vectors.file_bytes,
        round_bytes=round_bytes,
        min_link_bps=min_link_bps,
        frozen=choose_adapter_layout(charter, setup).form if is_adapter and has_trainer else None,
        memory_mode=memory_mode if setup.is_built_in and not is_adapter else None,
        placement=placement,
        round_written_bytes=vectors.written_bytes,
        without_files_bytes=math.ceil(
            (_NODE_BYTES + trainer.host_bytes + vectors_in_memory.memory_bytes) / _USABLE_SHARE
        ),
    )


def available_memory_modes(charter: Charter, setup: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the memory modes that such a peer can use in this run, the fastest first."""
    is_plain_training = charter.training.mode == "diloco" and not (charter.model.is_adapter or setup.is_private)
    wants_sharding = setup.split == "parts" and ranks_of(charter, setup) > 1  # "parts" asks for FSDP
    if not is_plain_training or not setup.is_built_in or wants_sharding:
        return ("float32",)
    can_stream = setup.on_accelerator and setup.found_kind != "mps" and shape_of(charter.model).is_streamable
    return ("float32", "lean", "streamed") if can_stream else ("float32", "lean")


def choose_memory_mode(charter: Charter, setup: TrainerSetup) -> MemoryMode:
    """Return the memory mode that was asked for if it is available, else the fastest that fits, else the smallest."""
    modes = available_memory_modes(charter, setup)
    if setup.memory_mode != "auto" and setup.memory_mode in modes:
        return setup.memory_mode
    if len(modes) == 1 or (setup.on_accelerator and not setup.device_bytes):
        return "float32"

    peaks: dict[MemoryMode, PeakMemory] = {mode: _trainer_peak(charter, setup, mode) for mode in modes}
    if setup.on_accelerator:
        modes = _modes_for_accelerator(charter, setup, peaks)

    # Files wear the disk for as long as the run lasts, so a slower mode that keeps the vectors in memory is better.
    for placement in (IN_MEMORY, IN_FILES):
        for mode in modes:
            left_bytes = _memory_for_vectors(setup, peaks[mode])
            if left_bytes is None or footprint(charter, placement, has_trainer=True).memory_bytes <= left_bytes:
                return mode
    return min(modes, key=lambda mode: peaks[mode].host_bytes)


def _modes_for_accelerator(
    charter: Charter, setup: TrainerSetup, peaks: dict[MemoryMode, PeakMemory]
) -> tuple[MemoryMode, ...]:
    """Return those of the modes in `peaks` that suit the accelerator's memory, or else the last and smallest one."""
    # A mode may fill the whole device, because a trainer whose memory runs out falls back to the next mode.
    fitting: list[MemoryMode] = [
        mode for mode, peak in peaks.items() if mode != "streamed" and peak.accelerator_bytes <= setup.device_bytes
    ]
    if not fitting:
        return tuple(peaks)[-1:]

    # Recomputing activations costs more time than lean weights do, so float32 is preferred only if it needs no
    # activation checkpointing. Shards are exempt, because they are always checkpointed.
    shape = shape_of(charter.model)
    activation_bytes = uncheckpointed_extra_bytes(shape, charter.training.sequence_length)
    activation_bytes += shape.layers * _attention_scores_bytes(charter, setup)
    free_bytes = min(setup.device_bytes, _free_device_bytes(setup))
    keeps_activations = peaks["float32"].accelerator_bytes + activation_bytes <= _USABLE_SHARE * free_bytes
    prefers_float32 = keeps_activations or ("float32" in fitting and _shards_float32(charter, setup))
    if "lean" in fitting and not prefers_float32:
        return ("lean",)
    return tuple(fitting)


def headroom_bytes(charter: Charter, setup: TrainerSetup) -> int:
    """Return the accelerator memory that the trainer should leave free.

    On a machine that its owner also uses, this is up to a tenth of the device. A Mac's GPU uses host memory, so there
    it also includes whatever the host cannot spare.
    """
    memory_mode = choose_memory_mode(charter, setup)
    left_bytes = _free_device_bytes(setup) - _trainer_peak(charter, setup, memory_mode).accelerator_bytes
    headroom = 0
    if setup.found_kind == "mps":
        spare_bytes = max(0, spare_memory_bytes(charter, setup, memory_mode))
        headroom = max(headroom, left_bytes - spare_bytes)
    if setup.is_shared:
        # Never take more than half of what the smallest step leaves, or a run that fits the card would wait for ever.
        headroom = max(headroom, min(setup.device_bytes // 10, left_bytes // 2))
    return headroom


def _free_device_bytes(setup: TrainerSetup) -> int:
    """Return the accelerator's free memory as it was before the driver took its part."""
    return setup.device_free_bytes + DRIVER_BYTES if setup.device_free_bytes else setup.device_bytes


def fallback_memory_modes(charter: Charter, setup: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the smaller memory modes that a running trainer can switch to, while the node's vectors stay in place."""
    modes = available_memory_modes(charter, setup)
    planned_mode = needs_of(charter, setup).memory_mode
    if setup.memory_mode != "auto" or planned_mode is None or is_sharded(charter, setup):
        return ()

    has_host_memory = not setup.memory_bytes or spare_memory_bytes(charter, setup, "streamed") >= 0
    may_stream = has_host_memory and ranks_of(charter, setup) == 1
    smaller_modes = modes[modes.index(planned_mode) + 1 :]
    return tuple(mode for mode in smaller_modes if mode != "streamed" or may_stream)


def spare_memory_bytes(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the host memory that the peer has left with its trainer in this mode. It may be negative."""
    planned = needs_of(charter, setup)
    node_bytes = planned.node_bytes + planned.shared_bytes
    return setup.memory_bytes - node_bytes - _trainer_peak(charter, setup, memory_mode).host_bytes


def choose_adapter_layout(charter: Charter, setup: TrainerSetup) -> AdapterLayout:
    """Return the best way to hold an adapter run's model that fits, or else the smallest."""
    formats: tuple[FrozenFormat, ...] = ("bf16", "nf4") if setup.frozen == "auto" else (setup.frozen,)
    # On a CPU bf16 only halves the time, which is not worth the loss that it causes in models of another type.
    uses_bf16 = setup.has_bf16 and (setup.on_accelerator or charter.model.dtype == "bfloat16")
    precision = "bf16" if uses_bf16 else "fp32"
    checkpointing_options = (True,) if setup.on_accelerator else (False, True)

    for frozen_format in formats:
        for uses_checkpointing in checkpointing_options:
            layout = AdapterLayout(frozen_format, precision, uses_checkpointing)
            if _adapter_fits(charter, setup, layout):
                return layout
    return AdapterLayout(formats[-1], precision, uses_checkpointing=True)


def _adapter_fits(charter: Charter, setup: TrainerSetup, layout: AdapterLayout) -> bool:
    peak = trainer_memory.adapter_peak(charter, setup, layout)
    if peak.accelerator_bytes > _usable_device_bytes(setup):
        return False
    if setup.on_accelerator and setup.found_kind != "mps":
        return True
    # On a CPU or a Mac, everything is in host memory.
    node_bytes = _NODE_BYTES + footprint(charter, IN_MEMORY, has_trainer=True).memory_bytes
    return node_bytes + peak.host_bytes + peak.accelerator_bytes <= _USABLE_SHARE * setup.memory_bytes


def is_sharded(charter: Charter, setup: TrainerSetup) -> bool:
    """Return whether each rank gets a part of the model (FSDP). By default it does if the whole does not fit."""
    return choose_memory_mode(charter, setup) == "float32" and _shards_float32(charter, setup)


def _shards_float32(charter: Charter, setup: TrainerSetup) -> bool:
    """Return whether the model would be sharded if the trainer were in float32 mode."""
    if ranks_of(charter, setup) == 1 or charter.model.is_adapter:
        return False
    if setup.split != "auto":
        return setup.split == "parts"
    whole_bytes = trainer_memory.float32_peak(charter, setup, is_sharded=False).accelerator_bytes
    return whole_bytes > _usable_device_bytes(setup)


def _usable_device_bytes(setup: TrainerSetup) -> float:
    return _USABLE_SHARE * (setup.device_free_bytes or setup.device_bytes)


def _attention_scores_bytes(charter: Charter, setup: TrainerSetup) -> int:
    """Return the size of one layer's attention scores for one sequence. Only MPS stores them."""
    if setup.found_kind != "mps" or not setup.is_built_in:
        return 0
    return _ATTENTION_SCORE_BYTES * shape_of(charter.model).heads * charter.training.sequence_length**2


def _trainer_peak(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    """Return the trainer's peak memory, including the peculiarities of a Mac."""
    host_bytes, accelerator_bytes = _generic_trainer_peak(charter, setup, memory_mode)
    accelerator_bytes += 2 * _attention_scores_bytes(charter, setup)  # the scores and their gradient
    if setup.found_kind == "mps" and accelerator_bytes > 0:
        # A Mac's GPU uses host memory, in which the driver has already been allowed for.
        host_bytes += accelerator_bytes - DRIVER_BYTES
    return PeakMemory(host_bytes, accelerator_bytes)


def _generic_trainer_peak(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    if not setup.has_trainer:
        return PeakMemory(0, 0)
    if setup.is_gateway:
        return trainer_memory.gateway_peak(charter)
    if charter.model.is_adapter:
        return trainer_memory.adapter_peak(charter, setup, choose_adapter_layout(charter, setup))
    match memory_mode:
        case "float32":
            return trainer_memory.float32_peak(charter, setup, is_sharded=_shards_float32(charter, setup))
        case "lean":
            return trainer_memory.lean_peak(charter, setup)
        case "streamed":
            return trainer_memory.streamed_peak(charter, setup)


def _memory_for_vectors(setup: TrainerSetup, trainer: PeakMemory) -> int | None:
    """Return the host memory that is left for the node's vectors, or None if it is unknown."""
    if not setup.memory_bytes:
        return None
    return round(_USABLE_SHARE * setup.memory_bytes) - _NODE_BYTES - trainer.host_bytes


def _persistent_disk_bytes(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the size of the state folder's files that remain when the peer stops."""
    parameters = charter.model.parameters
    fragments = charter.training.fragments  # each round averages one fragment of the model
    state_element_bytes = state_bytes(charter.outer)
    result_element_bytes = result_bytes(charter.reduce)

    # A state is the Shared Base with the outer optimizer's state, and a result is the mean update of one round.
    # One more checkpoint exists while it is being written. A bootstrap node also has the initial weights.
    states = setup.checkpoints + 1
    if charter.model.is_from_folder:
        states += 1

    results: float = KEPT_RESULTS
    if setup.has_trainer:
        # All results since the last checkpoint are kept, and two rounds may pass while the next one is written.
        checkpoint_bytes = state_element_bytes * parameters
        round_result_bytes = result_element_bytes * parameters / fragments
        replayed_rounds = write_budget.checkpoint_rounds(charter, checkpoint_bytes, round_result_bytes) + 2
        results = max(KEPT_RESULTS, replayed_rounds / fragments)

    # Besides states and results, there are the residual and an export of the Shared Base.
    parameter_bytes = states * state_element_bytes + results * result_element_bytes + _RESIDUAL_BYTES + FLOAT_BYTES
    if not setup.has_trainer:
        return _LOGS_BYTES + round(parameter_bytes * parameters)

    parameter_bytes += inner_state_bytes(charter, setup, memory_mode)
    if setup.is_gateway:
        parameter_bytes += FLOAT_BYTES / fragments  # the weights that its job last handed over
    return _LOGS_BYTES + round(parameter_bytes * parameters) + charter.model.adapter.frozen_bytes


def round_traffic(
    charter: Charter, *, participants: float, trainers: float, owned_share: float, trains: bool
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
    sent = own_updates * (1 - owned_share) * update_bytes + owned_share * (participants - 1) * mean_bytes
    received = owned_share * (trainers - own_updates) * update_bytes + (1 - owned_share) * mean_bytes
    return elements * sent, elements * received
