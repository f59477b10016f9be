"""Chooses how a trainer holds the model, so that a run fits its machine and is as fast as possible.

The *memory modes* are, from the fastest to the smallest:

    float32   ordinary training, with the whole model or an FSDP shard on each *rank* (one process for each device)
    lean      bf16 weights and gradients, and an 8-bit optimizer state
    streamed  like lean, but the model stays in host memory, and its layers visit the accelerator one by one

An *adapter run* trains only LoRA matrices, and chooses a format for its frozen weights instead of a memory mode.

`trainer_memory.py` predicts what each choice takes. The trainer shares host memory with the node's large vectors, such
as the Shared Base, which move to files if too little is left for them. In `TrainerSetup`, a size of 0 means unknown.
"""

from peers.machine import trainer_memory
from peers.machine.accelerator import FrozenFormat, MemoryMode
from peers.machine.decoder_shape import shape_of
from peers.machine.step_memory import uncheckpointed_extra_bytes
from peers.machine.trainer_memory import (
    DRIVER_BYTES,
    AdapterLayout,
    PeakMemory,
    TrainerSetup,
    ranks_of,
)
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_FILES, IN_MEMORY, footprint

NODE_BYTES = 190 * 10**6
"""The memory of the supervisor, the node and the daemon, without any vector."""
USABLE_SHARE = 0.9
"""The share of any memory that a peer plans with, because an allocator cannot use all of it and other programs grow."""
_ATTENTION_SCORE_BYTES = 6
"""What transformers' own attention keeps for each score on MPS, which has no fused kernel for training."""


def available_memory_modes(charter: Charter, setup: TrainerSetup) -> tuple[MemoryMode, ...]:
    """Return the memory modes that such a peer can use in this run, the fastest first."""
    is_plain_training = charter.training.mode == "diloco" and not (charter.model.is_adapter or setup.is_private)
    wants_sharding = setup.split == "parts" and ranks_of(charter, setup) > 1  # "parts" asks for FSDP
    if not is_plain_training or not setup.is_built_in or wants_sharding:
        return ("float32",)
    can_stream = setup.on_accelerator and not setup.has_unified_memory and shape_of(charter.model).is_streamable
    return ("float32", "lean", "streamed") if can_stream else ("float32", "lean")


def choose_memory_mode(charter: Charter, setup: TrainerSetup) -> MemoryMode:
    """Return the memory mode that was asked for if it is available, else the fastest that fits, else the smallest."""
    modes = available_memory_modes(charter, setup)
    if setup.memory_mode != "auto" and setup.memory_mode in modes:
        return setup.memory_mode
    is_device_unknown = setup.on_accelerator and not setup.device_bytes
    if len(modes) == 1 or is_device_unknown:
        return "float32"

    peaks: dict[MemoryMode, PeakMemory] = {mode: trainer_peak(charter, setup, mode) for mode in modes}
    if setup.on_accelerator:
        modes = _modes_for_accelerator(charter, setup, peaks)

    # Files wear the disk for as long as the run lasts, so a slower mode that keeps the vectors in memory is better.
    for placement in (IN_MEMORY, IN_FILES):
        for mode in modes:
            left_bytes = memory_for_vectors(setup, peaks[mode])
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
        smallest_mode = tuple(peaks)[-1]
        return (smallest_mode,)

    # Recomputing activations costs more time than lean weights do, so float32 is preferred only if it needs no
    # activation checkpointing. Shards are exempt, because they are always checkpointed.
    needs_no_checkpointing = _fits_without_checkpointing(charter, setup, peaks["float32"])
    prefers_float32 = needs_no_checkpointing or ("float32" in fitting and _shards_float32(charter, setup))
    if "lean" in fitting and not prefers_float32:
        return ("lean",)
    return tuple(fitting)


def _fits_without_checkpointing(charter: Charter, setup: TrainerSetup, peak: PeakMemory) -> bool:
    """Return whether the accelerator can hold all activations of one sequence on top of `peak`."""
    shape = shape_of(charter.model)
    activation_bytes = uncheckpointed_extra_bytes(shape, charter.training.sequence_length, setup.planned_precision)
    activation_bytes += shape.layers * _attention_scores_bytes(charter, setup)
    free_bytes = min(setup.device_bytes, free_device_bytes(setup))
    return peak.accelerator_bytes + activation_bytes <= USABLE_SHARE * free_bytes


def free_device_bytes(setup: TrainerSetup) -> int:
    """Return the accelerator's free memory as it was before the driver took its part."""
    return setup.device_free_bytes + DRIVER_BYTES if setup.device_free_bytes else setup.device_bytes


def choose_adapter_layout(charter: Charter, setup: TrainerSetup) -> AdapterLayout:
    """Return the best way to hold an adapter run's model that fits, or else the smallest."""
    formats: tuple[FrozenFormat, ...] = ("bf16", "nf4") if setup.frozen == "auto" else (setup.frozen,)
    # On a CPU bf16 only halves the time, which is not worth the loss that it causes in models of another type.
    uses_bf16 = setup.has_bf16 and (setup.on_accelerator or charter.model.dtype == "bfloat16")
    if setup.precision != "auto":
        uses_bf16 = setup.precision == "bf16"
    precision = "bf16" if uses_bf16 else "fp32"
    # An accelerator is planned with checkpointing, because its trainer finds out by trial whether it can do without.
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
    if setup.on_accelerator and not setup.has_unified_memory:
        return True
    # On a CPU or with unified memory, everything is in host memory.
    node_bytes = NODE_BYTES + footprint(charter, IN_MEMORY, has_trainer=True).memory_bytes
    return node_bytes + peak.host_bytes + peak.accelerator_bytes <= USABLE_SHARE * setup.memory_bytes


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
    return USABLE_SHARE * (setup.device_free_bytes or setup.device_bytes)


def _attention_scores_bytes(charter: Charter, setup: TrainerSetup) -> int:
    """Return the size of one layer's attention scores for one sequence. Only MPS may store them."""
    if setup.found_kind != "mps" or not setup.is_built_in:
        return 0
    return _ATTENTION_SCORE_BYTES * shape_of(charter.model).heads * charter.training.sequence_length**2


def trainer_peak(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    """Return the trainer's peak memory, including the peculiarities of a Mac and of unified memory."""
    host_bytes, accelerator_bytes = _generic_trainer_peak(charter, setup, memory_mode)
    accelerator_bytes += 2 * _attention_scores_bytes(charter, setup)  # the scores and their gradient
    if setup.has_unified_memory and accelerator_bytes > 0:
        # The GPU uses host memory, in which the driver has already been allowed for.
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


def memory_for_vectors(setup: TrainerSetup, trainer: PeakMemory) -> int | None:
    """Return the host memory that is left for the node's vectors, or None if it is unknown."""
    if not setup.memory_bytes:
        return None
    return round(USABLE_SHARE * setup.memory_bytes) - NODE_BYTES - trainer.host_bytes
