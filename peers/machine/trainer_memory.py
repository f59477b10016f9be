"""Predicts a trainer's peak memory for each way of holding a model. `needs.py` chooses among these ways.

A prediction adds up the processes themselves, the weights with their gradients and optimizer state, and the temporary
tensors of the smallest possible step (`step_memory.py`). All functions are pure. There is one for each case:

    float32_peak   ordinary training, with the whole model or an FSDP shard on each *rank* (one process for each device)
    lean_peak      bf16 weights and gradients, and an 8-bit optimizer state
    streamed_peak  like lean, but the model stays in host memory, and its layers visit the accelerator one by one
    adapter_peak   LoRA matrices are trained on top of frozen weights
    gateway_peak   a cluster's job trains elsewhere, and this process only passes its tensors on

The charter's `training.mode` is a different matter. In mode `diloco` a peer makes optimizer steps of its own, whereas
in mode `gradient` it only sums gradients.
"""

from dataclasses import dataclass
from typing import NamedTuple

from peers.machine import adapter_memory, step_memory
from peers.machine.accelerator import DeviceChoice, FrozenFormat, MemoryMode, Precision, devices_for
from peers.machine.decoder_shape import DecoderShape, shape_of
from peers.machine.step_memory import FLOAT_BYTES, HALF_BYTES
from peers.machine.trainer_options import TrainerOptions
from swarm.charter.manifest import Charter, QualityVotes, Recipe, Training
from swarm.sovereignty.policy import DpRules

_CPU_TOKENS = 4096
"""The tokens in a CPU's micro-batch. Larger ones are no faster."""
_CPU_ADAPTER_TOKENS = 1024
"""The same in an adapter run, whose models are larger."""
_TRAINER_BYTES = 310 * 10**6
"""The memory of a trainer that has imported torch and transformers."""
_PEFT_BYTES = 100 * 10**6
"""The further memory for importing peft and bitsandbytes."""
_HEAP_OVERHEAD = 1.8
"""On a CPU, an adapter's passes take this many times their tensors' size, because the C library keeps freed memory."""
_ACCELERATOR_HOST_BYTES = 2 * 10**9
"""The host memory that an accelerator's driver and libraries take."""
DRIVER_BYTES = 10**9
"""The memory that they take on each accelerator."""
_ADAMW_BYTES = 2 * FLOAT_BYTES
"""The size of AdamW's two float32 moments for one weight."""
_LEAN_WEIGHT_BYTES = 3
"""The size of a weight in bf16, plus the *correction byte* that stores further bits of its precision."""
_STATE_8BIT_BYTES = 1 + 4 / 256
"""The size of an element of an 8-bit optimizer state, with its share of its block's scale."""
_LEAN_PIECE_ELEMENTS = 2**23
"""A lean optimizer steps a tensor in pieces of at most this many elements."""
_LEAN_PIECE_ELEMENT_BYTES = 48
"""The memory for each element of a piece that a lean optimizer steps (`peers.training.lean.stepping`)."""
_MAX_PINNED_BYTES = 2**30
_PIECE_PINNED_BYTES = 2**27
"""Streamed layers and the optimizer's pieces pass through pinned buffers (`peers.training.copies`)."""
_GATEWAY_TENSOR_COPIES = 4


@dataclass(frozen=True, kw_only=True)
class TrainerSetup(TrainerOptions):
    """A trainer's options, with the facts about its machine and its data that decide what a run needs here."""

    found_kind: DeviceChoice = "auto"
    """The kind of device that the supervisor has found for the option `device`. A plug-in of torch may add kinds."""
    on_accelerator: bool = False
    device_bytes: int = 0
    """The memory of the smallest accelerator, or 0 if unknown. It decides the memory mode, and whether to shard."""
    device_free_bytes: int = 0
    """The free part of that, or 0 if unknown. Ranks shard a model that would fit only into an empty device."""
    is_private: bool = False
    """Whether the trainer uses differential privacy."""
    dp: DpRules | None = None
    """The rules of differential privacy, which only the trainer itself needs."""
    has_trainer: bool = True
    """False for an auxiliary peer."""
    own_trainer: bool = False
    """Whether the user's own script trains, in which case only the size of its weights is known."""
    is_gateway: bool = False
    """Whether a cluster's job trains on other hosts."""
    is_shared: bool = False
    """Whether the machine's owner also uses it, and takes priority."""
    has_bf16: bool = True
    """Whether the device computes bf16 in hardware, which decides the precision of the passes."""
    has_fp16: bool = True
    """The same for fp16, which is the second choice."""
    is_integrated: bool = False
    """Whether the accelerator is an NVIDIA GPU without memory of its own."""
    memory_bytes: int = 0
    """The host memory that the peer may take, or 0 if unknown. It decides where vectors go, and how a CPU trains."""

    @property
    def is_built_in(self) -> bool:
        """Whether the built-in trainer runs on this machine."""
        return self.has_trainer and not (self.own_trainer or self.is_gateway)

    @property
    def has_unified_memory(self) -> bool:
        """Whether the accelerator uses the host's memory, as in a Mac or a DGX Spark."""
        return self.found_kind == "mps" or self.is_integrated

    @property
    def planned_precision(self) -> Precision:
        """The precision in which a trainer of all weights begins."""
        if self.precision != "auto":
            return self.precision
        if self.on_accelerator and self.has_bf16:
            return "bf16"
        return "fp16" if self.on_accelerator and self.has_fp16 else "fp32"

    @property
    def ranks(self) -> int:
        """The number of trainer processes, one for each device. Some stay idle if a batch cannot be split evenly."""
        return self.devices or 1

    @property
    def threads_of_rank(self) -> int:
        """The number of CPU threads for each rank."""
        return max(1, (self.threads or 1) // self.ranks)


@dataclass(frozen=True)
class AdapterLayout:
    """How a trainer holds and computes an adapter run's model."""

    form: FrozenFormat
    """The format of the frozen weights."""
    precision: Precision
    """The precision of matrix products. It is never fp16, which weights that were trained in bf16 may overflow."""
    uses_checkpointing: bool
    """Whether activation checkpointing is planned. On an accelerator, the trainer finds out if it can do without."""


class PeakMemory(NamedTuple):
    """The memory that a trainer takes at its peak."""

    host_bytes: int
    """The host memory for all ranks together."""
    accelerator_bytes: int
    """The memory on each accelerator, or 0 if the CPU trains."""


def divisible_sequences(training: Training) -> int:
    """Return the number of sequences that ranks can divide among them. Mode `gradient` works on a single device."""
    return 1 if training.mode == "gradient" else training.batch_size


def ranks_of(charter: Charter, setup: TrainerSetup) -> int:
    """Return the number of ranks that are not idle."""
    if setup.own_trainer:
        return setup.ranks
    return devices_for(divisible_sequences(charter.training), setup.ranks)


def cpu_micro_batch(training: Training, *, is_adapter: bool = False) -> int:
    """Return the number of sequences that a CPU computes at once.

    Unlike on an accelerator, this cannot be found by trial, because the kernel kills a process that takes too much.
    """
    tokens = _CPU_ADAPTER_TOKENS if is_adapter else _CPU_TOKENS
    return min(training.batch_size, max(1, tokens // training.sequence_length))


def float32_peak(charter: Charter, setup: TrainerSetup, *, is_sharded: bool) -> PeakMemory:
    """Predict the peak in float32 mode, with either the whole model or an FSDP shard on each rank."""
    parameters = charter.model.parameters
    training = charter.training
    shape = shape_of(charter.model)
    ranks = ranks_of(charter, setup)
    rank_share = 1 / ranks if is_sharded else 1

    host_copy_bytes_per_parameter = _host_copy_bytes(charter, scoring_bytes=FLOAT_BYTES, in_flight_bytes=FLOAT_BYTES)
    if setup.own_trainer:
        resident_bytes_per_parameter = FLOAT_BYTES
    else:  # a weight, its gradient and its optimizer state
        resident_bytes_per_parameter = 2 * FLOAT_BYTES + inner_state_bytes(charter, setup)

    if not setup.on_accelerator:
        tokens = 0 if setup.own_trainer else training.sequence_length * cpu_micro_batch(training)
        bytes_per_parameter = resident_bytes_per_parameter + host_copy_bytes_per_parameter
        rank_bytes = _TRAINER_BYTES + round(rank_share * bytes_per_parameter * parameters)
        return PeakMemory(ranks * rank_bytes + step_memory.on_cpu_bytes(shape, tokens), 0)

    # Each rank first builds a whole model in host memory, whereas shards are built on their devices.
    building_bytes_per_parameter = 0 if is_sharded else ranks * FLOAT_BYTES
    host_weight_bytes = round((building_bytes_per_parameter + host_copy_bytes_per_parameter) * parameters)
    host_bytes = ranks * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES) + host_weight_bytes
    device_bytes = DRIVER_BYTES + round(rank_share * resident_bytes_per_parameter * parameters)
    if setup.own_trainer:
        return PeakMemory(host_bytes, device_bytes)
    return PeakMemory(host_bytes, device_bytes + _float32_step_bytes(charter, setup, is_sharded=is_sharded))


def _float32_step_bytes(charter: Charter, setup: TrainerSetup, *, is_sharded: bool) -> int:
    """Return an accelerator's temporary memory in float32 mode: that of the passes or the optimizer, if it is more."""
    training = charter.training
    shape = shape_of(charter.model)
    ranks = ranks_of(charter, setup)
    if is_sharded:
        step_bytes = step_memory.min_sharded_bytes(shape, training.sequence_length, ranks, setup.planned_precision)
    else:
        step_bytes = step_memory.min_unsharded_bytes(shape, training.sequence_length, setup.planned_precision)

    # Default hyperparameters get torch's unfused AdamW, whose step makes a float32 copy of one of its two moments.
    has_unfused_adamw = training.mode == "diloco" and training.recipe == Recipe() and setup.inner_state == "full"
    if has_unfused_adamw:
        rank_share = 1 / ranks if is_sharded else 1
        step_bytes = max(step_bytes, round(rank_share * FLOAT_BYTES * charter.model.parameters))
    if training.recipe.optimizer == "muon":
        step_bytes = max(step_bytes, _muon_bytes(shape))
    return step_bytes


def lean_peak(charter: Charter, setup: TrainerSetup) -> PeakMemory:
    """Predict the peak in lean mode, in which each rank has the whole model."""
    shape = shape_of(charter.model)
    ranks = ranks_of(charter, setup)
    resident_bytes = lean_bytes(charter)
    passes_bytes = step_memory.min_lean_bytes(shape, charter.training.sequence_length, setup.planned_precision)
    step_bytes = max(passes_bytes, _lean_optimizer_bytes(charter, setup))
    # To vote on a proposed model, the trainer loads that model and sets its own weights aside. On a CPU this takes no
    # extra memory, because it can put them where their gradients were.
    scoring_bytes = HALF_BYTES if setup.on_accelerator else 0
    copy_bytes_per_parameter = _host_copy_bytes(charter, scoring_bytes=scoring_bytes, in_flight_bytes=HALF_BYTES)
    copy_bytes = round(copy_bytes_per_parameter * charter.model.parameters)

    if not setup.on_accelerator:
        return PeakMemory(ranks * (_TRAINER_BYTES + resident_bytes + copy_bytes + step_bytes), 0)
    host_bytes = ranks * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES + copy_bytes)
    return PeakMemory(host_bytes, DRIVER_BYTES + resident_bytes + step_bytes)


def streamed_peak(charter: Charter, setup: TrainerSetup) -> PeakMemory:
    """Predict the peak in streamed mode, in which the model stays in host memory and one accelerator works."""
    shape = shape_of(charter.model)
    copy_bytes_per_parameter = _host_copy_bytes(charter, scoring_bytes=0, in_flight_bytes=HALF_BYTES)
    copy_bytes = round(copy_bytes_per_parameter * charter.model.parameters)
    # There is a buffer for one layer in each direction, and rounding up to a power of two may double them.
    pinned_bytes = min(_MAX_PINNED_BYTES, 4 * HALF_BYTES * shape.layer_parameters) + _PIECE_PINNED_BYTES
    host_bytes = _TRAINER_BYTES + _ACCELERATOR_HOST_BYTES + lean_bytes(charter) + copy_bytes + pinned_bytes
    passes_bytes = step_memory.min_streamed_bytes(shape, charter.training.sequence_length, setup.planned_precision)
    return PeakMemory(host_bytes, DRIVER_BYTES + max(passes_bytes, _lean_optimizer_bytes(charter, setup)))


def lean_bytes(charter: Charter) -> int:
    """Return the size of the weights, gradients and optimizer state in the lean and streamed modes."""
    state_bytes = inner_state_bytes(charter, TrainerSetup(), "lean")
    return round((_LEAN_WEIGHT_BYTES + HALF_BYTES + state_bytes) * charter.model.parameters)


def _muon_bytes(shape: DecoderShape) -> int:
    return step_memory.muon_bytes(shape.width * shape.inner_width, shape.layers * shape.layer_parameters)


def _lean_optimizer_bytes(charter: Charter, setup: TrainerSetup) -> int:
    """Return the temporary memory of a lean optimizer's step, which begins only after the passes have freed theirs."""
    shape = shape_of(charter.model)
    step_bytes = 0
    if setup.on_accelerator:
        largest_elements = max(shape.width * shape.inner_width, shape.embedding_parameters)
        step_bytes = _LEAN_PIECE_ELEMENT_BYTES * min(_LEAN_PIECE_ELEMENTS, largest_elements)
    muon_bytes = _muon_bytes(shape) if charter.training.recipe.optimizer == "muon" else 0
    return max(step_bytes, muon_bytes)


def adapter_peak(charter: Charter, setup: TrainerSetup, layout: AdapterLayout) -> PeakMemory:
    """Predict the peak in an adapter run. Each rank has the whole model, and a user's script is assumed to be alike."""
    parameters = charter.model.parameters
    training = charter.training
    shape = shape_of(charter.model)
    ranks = ranks_of(charter, setup)

    adapter_bytes = round((2 * FLOAT_BYTES + inner_state_bytes(charter, setup)) * parameters)
    resident_bytes = adapter_memory.frozen_bytes(shape, layout.form) + adapter_bytes
    copy_bytes = round(_host_copy_bytes(charter, scoring_bytes=FLOAT_BYTES, in_flight_bytes=FLOAT_BYTES) * parameters)
    host_bytes = _TRAINER_BYTES + _PEFT_BYTES + copy_bytes

    sequences = 1 if layout.uses_checkpointing else cpu_micro_batch(training, is_adapter=True)
    tokens = sequences * training.sequence_length
    matmul_element_bytes = step_memory.element_bytes(layout.precision)
    step_bytes = adapter_memory.adapter_passes_bytes(
        shape, tokens, matmul_element_bytes, uses_checkpointing=layout.uses_checkpointing
    )

    if not setup.on_accelerator:
        return PeakMemory(ranks * (host_bytes + resident_bytes + round(_HEAP_OVERHEAD * step_bytes)), 0)
    # Checkpoints store experts one by one, so they are stacked in host memory first.
    host_bytes += _ACCELERATOR_HOST_BYTES + HALF_BYTES * shape.expert_parameters
    return PeakMemory(ranks * host_bytes, DRIVER_BYTES + resident_bytes + step_bytes)


def gateway_peak(charter: Charter) -> PeakMemory:
    """Predict the peak of a gateway, which works on one tensor at a time and holds a few copies of it."""
    largest_elements = shape_of(charter.model).largest_tensor_elements
    if not largest_elements:  # without a config, guess a whole fragment
        largest_elements = charter.model.parameters // charter.training.fragments
    return PeakMemory(_TRAINER_BYTES + _GATEWAY_TENSOR_COPIES * FLOAT_BYTES * largest_elements, 0)


def _host_copy_bytes(charter: Charter, *, scoring_bytes: int, in_flight_bytes: int) -> float:
    """Return the bytes per parameter of the copies of its weights that a trainer keeps in host memory.

    Args:
        scoring_bytes: the size of a weight in the copy that it keeps while it scores a proposed model.
        in_flight_bytes: the size of a weight in the copy of the last update, which it keeps until that round is over.
    """
    copy_bytes = 0.0
    if isinstance(charter.quality, QualityVotes):
        copy_bytes += scoring_bytes
    if not charter.training.waits:  # the trainer continues to train while its update is being averaged
        copy_bytes += in_flight_bytes / charter.training.fragments
    return copy_bytes


def inner_state_bytes(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode = "float32") -> float:
    """Return the average bytes per parameter of the built-in trainer's optimizer state."""
    if setup.own_trainer or setup.is_gateway:
        return 0
    if charter.training.mode == "gradient":
        return _ADAMW_BYTES  # the sum of gradients and the gradient that is being added take just as much
    if memory_mode == "float32":
        return _float32_state_bytes(charter, setup)
    return _lean_state_bytes(charter)


def _float32_state_bytes(charter: Charter, setup: TrainerSetup) -> float:
    """Return `inner_state_bytes` for float32 mode. AdamW has two states for each weight, and Muon has one."""
    if charter.training.recipe.optimizer == "muon":
        layer_bytes = FLOAT_BYTES
    elif setup.inner_state == "8bit":
        layer_bytes = 2
    else:
        layer_bytes = _ADAMW_BYTES
    if charter.model.is_adapter:
        return layer_bytes

    # Embeddings always have AdamW's 32-bit states. With Muon the head has them too, unless states are 8-bit.
    shape = shape_of(charter.model)
    if setup.inner_state == "full":
        full_state_parameters = shape.non_layer_parameters
    else:
        full_state_parameters = min(shape.embedding_parameters, shape.parameters)
    extra_bytes = (_ADAMW_BYTES - layer_bytes) * full_state_parameters
    return layer_bytes + extra_bytes / max(1, shape.parameters)


def _lean_state_bytes(charter: Charter) -> float:
    """Return `inner_state_bytes` for the modes with 8-bit states. The embedding and the head always use AdamW."""
    shape = shape_of(charter.model)
    adamw_bytes = 2 * _STATE_8BIT_BYTES
    layer_bytes = _STATE_8BIT_BYTES if charter.training.recipe.optimizer == "muon" else adamw_bytes
    extra_bytes = (adamw_bytes - layer_bytes) * shape.non_layer_parameters
    return layer_bytes + extra_bytes / max(1, shape.parameters)
