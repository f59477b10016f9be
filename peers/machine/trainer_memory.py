"""Predicts a trainer's memory for each way to hold a model. Pure; `needs.py` chooses among the ways."""

from dataclasses import dataclass
from typing import NamedTuple

from peers.machine import step_memory
from peers.machine.accelerator import DeviceChoice, FrozenFormat, MemoryMode, Precision, devices_for
from peers.machine.step_memory import FLOAT_BYTES, HALF_BYTES, shape_of
from peers.machine.trainer_options import TrainerOptions
from swarm.charter.manifest import Charter, QualityVotes, Recipe, Training
from swarm.sovereignty.policy import DpRules

_CPU_TOKENS = 4096
"""Larger micro-batches make a CPU no faster."""
_CPU_ADAPTER_TOKENS = 1024
"""The same in an adapter run, whose models are larger."""
_TRAINER_BYTES = 310 * 10**6
"""A trainer with torch and transformers imported."""
_PEFT_BYTES = 100 * 10**6
"""peft and bitsandbytes, imported."""
_ON_HEAP = 1.8
"""Times the tensors of an adapter's passes that a CPU's process holds: the C library keeps freed memory."""
_ACCELERATOR_HOST_BYTES = 2 * 10**9
"""The machine's own memory that an accelerator's driver and libraries take."""
DRIVER_BYTES = 10**9
"""The memory of each accelerator that they take."""
_CORRECTED_BYTES = 3
"""Of a weight in bf16 with its correction."""
_STATE_BYTES = 1 + 4 / 256
"""Of an element of an 8-bit state, with its share of a block's scale."""
_PIECE_ELEMENTS, _PIECE_BYTES = 2**23, 48
"""A lean optimizer's largest piece, and the bytes for each element of it (peers.training.lean.stepping)."""
_MAX_PINNED_BYTES, _PIECE_PINNED_BYTES = 2**30, 2**27
"""Streamed layers and the optimizer's pieces pass through pinned buffers (peers.training.copies)."""


@dataclass(frozen=True, kw_only=True)
class TrainerSetup(TrainerOptions):
    """A trainer's options, and what follows from its machine and its text. They decide what a run needs here."""

    found_kind: DeviceChoice = "auto"
    """The kind of device that the supervisor has found for `device`. A plug-in of torch may add kinds."""
    on_accelerator: bool = False
    device_bytes: int = 0
    """The memory of the smallest accelerator, which decides the memory mode and the split `auto`; 0 if unknown."""
    device_free_bytes: int = 0
    """Its free part; 0 if unknown. Ranks shard a model that fits only an empty device."""
    is_private: bool = False
    """Whether the trainer uses differential privacy."""
    dp: DpRules | None = None
    """Its rules, which only the trainer itself needs."""
    has_trainer: bool = True
    """False for an auxiliary peer."""
    own_trainer: bool = False
    """Whether the peer's own script trains: only the size of its weights is known."""
    is_gateway: bool = False
    """Whether a cluster's job trains, on other hosts."""
    is_shared: bool = False
    """Whether the machine's owner comes first."""
    has_bf16: bool = True
    """Whether the device has units for bf16, which decides the precision in such a run."""
    memory_bytes: int = 0
    """The machine's memory that the peer may take; 0 if unknown. It decides the placement, and how a CPU trains."""

    @property
    def is_built_in(self) -> bool:
        return self.has_trainer and not (self.own_trainer or self.is_gateway)

    @property
    def ranks(self) -> int:
        """One for each device. Ranks rest if a batch cannot be shared evenly with them."""
        return self.devices or 1

    @property
    def threads_of_rank(self) -> int:
        return max(1, (self.threads or 1) // self.ranks)


@dataclass(frozen=True)
class AdapterLayout:
    """How a trainer holds an adapter run's model."""

    form: FrozenFormat
    precision: Precision
    """Of the products. Never fp16: weights that were trained in bf16 may overflow it."""
    computes_twice: bool
    """Whether it counts on activation checkpointing. An accelerator finds out by itself if it can do without."""


def shared_sequences(training: Training) -> int:
    """The sequences of a batch that ranks may share. Mode `gradient` sums its gradients on one device."""
    return 1 if training.mode == "gradient" else training.batch_size


def ranks_of(charter: Charter, choices: TrainerSetup) -> int:
    """The ranks that work."""
    return choices.ranks if choices.own_trainer else devices_for(shared_sequences(charter.training), choices.ranks)


class PeakMemory(NamedTuple):
    """A trainer's bytes at its peak."""

    host_bytes: int
    """Of the machine's memory, for all ranks."""
    accelerator_bytes: int
    """Of each accelerator; 0 where the CPU trains."""


def cpu_micro_batch(training: Training, *, is_adapter: bool = False) -> int:
    """Sequences that a CPU computes at once. The kernel kills a process that takes too much, so there is no retry."""
    tokens = _CPU_ADAPTER_TOKENS if is_adapter else _CPU_TOKENS
    return min(training.batch_size, max(1, tokens // training.sequence_length))


def float32_peak(charter: Charter, choices: TrainerSetup, *, is_sharded: bool) -> PeakMemory:
    parameters, training, shape = charter.model.parameters, charter.training, shape_of(charter.model)
    ranks = ranks_of(charter, choices)
    share = 1 / ranks if is_sharded else 1
    aside = _aside_bytes(charter, FLOAT_BYTES, FLOAT_BYTES)
    held = FLOAT_BYTES if choices.own_trainer else 2 * FLOAT_BYTES + inner_state_bytes(charter, choices)
    if not choices.on_accelerator:
        tokens = 0 if choices.own_trainer else training.sequence_length * cpu_micro_batch(training)
        of_rank = _TRAINER_BYTES + round(share * (held + aside) * parameters)
        return PeakMemory(ranks * of_rank + step_memory.on_cpu_bytes(shape, tokens), 0)
    # Each rank first makes a whole model in the machine's memory. Shards are made on their devices.
    made = 0 if is_sharded else ranks * FLOAT_BYTES
    host = ranks * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES) + round((made + aside) * parameters)
    on_device = DRIVER_BYTES + round(share * held * parameters)
    if choices.own_trainer:
        return PeakMemory(host, on_device)
    if is_sharded:
        passing = step_memory.min_sharded_bytes(shape, training.sequence_length, ranks)
    else:
        passing = step_memory.min_whole_bytes(shape, training.sequence_length)
    if (training.mode, training.recipe, choices.inner_state) == ("diloco", Recipe(), "full"):
        passing = max(passing, round(share * FLOAT_BYTES * parameters))  # AdamW is not fused then, and copies a state
    if training.recipe.optimizer == "muon":
        passing = max(passing, step_memory.muon_bytes(shape.width * shape.inner_width, shape.layers * shape.of_layer))
    return PeakMemory(host, on_device + passing)


def lean_peak(charter: Charter, choices: TrainerSetup) -> PeakMemory:
    """Each rank has the whole model."""
    shape, length, ranks = shape_of(charter.model), charter.training.sequence_length, ranks_of(charter, choices)
    held = lean_bytes(charter)
    passing = max(step_memory.min_lean_bytes(shape, length, _precision(choices)), _stepping_bytes(charter, choices))
    # Weights that lie in the machine's memory make room for a scored base in their own gradients.
    aside = round(_aside_bytes(charter, HALF_BYTES * choices.on_accelerator, HALF_BYTES) * charter.model.parameters)
    if not choices.on_accelerator:
        return PeakMemory(ranks * (_TRAINER_BYTES + held + aside + passing), 0)
    return PeakMemory(ranks * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES + aside), DRIVER_BYTES + held + passing)


def streamed_peak(charter: Charter, choices: TrainerSetup) -> PeakMemory:
    """One accelerator works."""
    shape, length = shape_of(charter.model), charter.training.sequence_length
    aside = round(_aside_bytes(charter, 0, HALF_BYTES) * charter.model.parameters)
    pinned = min(_MAX_PINNED_BYTES, 4 * HALF_BYTES * shape.of_layer)  # a layer each way, in powers of two
    pinned += _PIECE_PINNED_BYTES
    passing = step_memory.min_streamed_bytes(shape, length, _precision(choices))
    host = _TRAINER_BYTES + _ACCELERATOR_HOST_BYTES + lean_bytes(charter) + aside + pinned
    return PeakMemory(host, DRIVER_BYTES + max(passing, _stepping_bytes(charter, choices)))


def lean_bytes(charter: Charter) -> int:
    """Weights, gradients and optimizer state on the lean and streamed modes."""
    states = inner_state_bytes(charter, TrainerSetup(), "lean")
    return round((_CORRECTED_BYTES + HALF_BYTES + states) * charter.model.parameters)


def _precision(choices: TrainerSetup) -> Precision:
    return "fp32" if not choices.on_accelerator else "bf16" if choices.has_bf16 else "fp16"


def _stepping_bytes(charter: Charter, choices: TrainerSetup) -> int:
    """For the step of a lean optimizer. The passes are over then."""
    shape = shape_of(charter.model)
    largest = shape.width * shape.inner_width
    in_pieces = choices.on_accelerator * _PIECE_BYTES * min(_PIECE_ELEMENTS, max(largest, shape.of_embedding))
    is_muon = charter.training.recipe.optimizer == "muon"
    return max(in_pieces, is_muon * step_memory.muon_bytes(largest, shape.layers * shape.of_layer))


def adapter_peak(charter: Charter, choices: TrainerSetup, holding: AdapterLayout) -> PeakMemory:
    """Each rank has the whole model. A peer's own script is taken to be as frugal."""
    parameters, training, shape = charter.model.parameters, charter.training, shape_of(charter.model)
    ranks = ranks_of(charter, choices)
    held = step_memory.frozen_bytes(shape, holding.form)
    held += round((2 * FLOAT_BYTES + inner_state_bytes(charter, choices)) * parameters)
    host = _TRAINER_BYTES + _PEFT_BYTES + round(_aside_bytes(charter, FLOAT_BYTES, FLOAT_BYTES) * parameters)
    rows = 1 if holding.computes_twice else cpu_micro_batch(training, is_adapter=True)
    product_bytes = FLOAT_BYTES if holding.precision == "fp32" else HALF_BYTES
    tokens = rows * training.sequence_length
    passing = step_memory.adapter_passes_bytes(shape, tokens, product_bytes, computes_twice=holding.computes_twice)
    if not choices.on_accelerator:
        return PeakMemory(ranks * (host + held + round(_ON_HEAP * passing)), 0)
    # Experts are stacked in the machine's memory, since checkpoints have them one by one.
    host += _ACCELERATOR_HOST_BYTES + HALF_BYTES * shape.of_experts
    return PeakMemory(ranks * host, DRIVER_BYTES + held + passing)


def gateway_peak(charter: Charter) -> PeakMemory:
    """It works on one tensor at a time, and holds up to four copies of it."""
    fragment = charter.model.parameters // charter.training.fragments
    largest = shape_of(charter.model).of_largest or fragment  # a guess, where no config tells
    return PeakMemory(_TRAINER_BYTES + 4 * FLOAT_BYTES * largest, 0)


def _aside_bytes(charter: Charter, scoring: int, in_flight: int) -> float:
    """Bytes a parameter of the copies that a trainer keeps in the machine's memory.

    Args:
        scoring: bytes of each of its own weights, which it keeps while it scores a candidate base.
        in_flight: bytes of each weight of the last update, which it keeps until that round is over.
    """
    training = charter.training
    return scoring * isinstance(charter.quality, QualityVotes) + (not training.waits) * in_flight / training.fragments


def inner_state_bytes(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode = "float32") -> float:
    """Bytes a parameter that the built-in trainer's inner steps keep beside weights and gradients."""
    if choices.own_trainer or choices.is_gateway:
        return 0
    adamw = 2 * FLOAT_BYTES
    if charter.training.mode == "gradient":
        return adamw  # as many for the sum of gradients, and the gradient that is being added
    is_muon = charter.training.recipe.optimizer == "muon"
    if memory_mode != "float32":
        shape, of_layers = shape_of(charter.model), _STATE_BYTES * (1 if is_muon else 2)
        return of_layers + (2 * _STATE_BYTES - of_layers) * shape.outside_layers / max(1, shape.parameters)
    of_layers = FLOAT_BYTES if is_muon else 2 if choices.inner_state == "8bit" else adamw
    if charter.model.is_adapter:
        return of_layers
    # Embeddings always have AdamW's 32-bit states. With Muon the head has them too, unless states are 8-bit.
    shape = shape_of(charter.model)
    wide = shape.outside_layers if choices.inner_state == "full" else min(shape.of_embedding, shape.parameters)
    return of_layers + (adamw - of_layers) * wide / max(1, shape.parameters)
