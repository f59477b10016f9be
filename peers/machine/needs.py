"""Computes from a charter what a run needs of a peer's machine: memory, disk, and bytes in each round.

Nothing slow is imported, so that a peer can refuse before torch is loaded. Bytes a parameter are those of the vectors
that node and trainer hold at their peak. `python -m tests.lab.large` compares them with real peers.
"""

from dataclasses import dataclass, replace
from typing import Literal

from peers.machine import adapter_memory, step_memory
from peers.machine.accelerator import Form, Frozen, Precision, Split, devices_for
from peers.machine.step_memory import FLOAT_BYTES, HALF_BYTES, shape_of
from swarm.charter.manifest import (
    BLOCK_ELEMENTS,
    AdamW,
    Charter,
    Codec,
    Outer,
    QualityVotes,
    Recipe,
    Reduce,
    SecureSum,
    Training,
)
from swarm.state import saves

KEPT_RESULTS = 9
"""Rounds whose results are on the disk at once."""
_KEPT_BYTES = 1
"""Bytes of an element that a round leaves for the next, in int8."""
_PATIENCE = 2
"""A round lasts at most so many times the time that the charter's slowest link needs."""
_MASKED_BYTES = 2
"""Bytes of an element of an update under secure sums."""

_LOGS_BYTES = 32 * 10**6
"""The two files of events."""

_CPU_TOKENS = 4096
"""Larger micro-batches make a CPU no faster."""
_CPU_ADAPTER_TOKENS = 1024
"""The same in an adapter run, whose models are larger."""
_NODE_BYTES = 190 * 10**6
"""The command, the node and the daemon, without any vector."""
_TRAINER_BYTES = 310 * 10**6
"""A trainer with torch and transformers imported."""
_PEFT_BYTES = 100 * 10**6
"""peft and bitsandbytes, imported."""
_ON_HEAP = 3.4
"""Times the tensors of an adapter's passes that a CPU's process holds: the C library keeps freed memory."""
_ACCELERATOR_HOST_BYTES = 2 * 10**9
"""The machine's own memory that an accelerator's driver and libraries take."""
DRIVER_BYTES = 10**9
"""The memory of each accelerator that they take."""
_USABLE = 0.9
"""Share of a device's memory that a whole model may need: the allocator cannot use all of it."""


@dataclass(frozen=True, kw_only=True)
class Needs:
    """The needs of one peer, at its peak."""

    parameters: int
    node_bytes: int
    """Memory that only the node holds."""
    shared_bytes: int
    """Vectors that the node and the trainer both map."""
    trainer_bytes: int
    """Memory of the machine that only the trainer holds."""
    accelerator_bytes: int
    """Memory of each accelerator, for the step that needs least; 0 where the CPU trains."""
    disk_bytes: int
    """In the state folder, once the run is under way; without what grows for good (`daily.py`)."""
    round_bytes: int
    """Sent in each round; about as many are received."""
    least_link_bps: float
    """Rounds do not wait for a peer whose link is slower."""
    frozen: Form | None = None
    """The form of the frozen weights that these figures are for, if the peer trains an adapter."""

    @property
    def memory_bytes(self) -> int:
        """The machine's memory, for all of the peer's processes."""
        return self.node_bytes + self.shared_bytes + self.trainer_bytes

    def round_s(self, link_bps: float) -> float:
        """Seconds in which a link carries one round, both ways at the same time."""
        return 8 * self.round_bytes / link_bps


@dataclass(frozen=True, kw_only=True)
class Choices:
    """A peer's own choices that change what a run needs of its machine."""

    devices: int = 1
    """Each device has a rank of the trainer. Ranks rest if a batch cannot be shared evenly with them."""
    on_accelerator: bool = False
    split: Split = "auto"
    device_bytes: int = 0
    """The memory of the smallest accelerator, which decides the split `auto`."""
    has_trainer: bool = True
    """False for an auxiliary peer."""
    own_trainer: bool = False
    """Whether the peer's own script trains: only the size of its weights is known."""
    inner_state: Literal["full", "8bit"] = "full"
    """The precision of AdamW's states in the built-in trainer."""
    checkpoints: int = 2
    """States kept on the disk."""
    frozen: Frozen = "auto"
    """The form of an adapter run's frozen weights."""
    has_bf16: bool = True
    """Whether the device has units for bf16, which decides the precision in such a run."""
    memory_bytes: int = 0
    """The machine's free memory, which decides where a CPU trains an adapter; 0 if unknown."""


@dataclass(frozen=True)
class Holding:
    """How a trainer holds an adapter run's model."""

    form: Form
    precision: Precision
    """Of the products. Never fp16: weights that were trained in bf16 may overflow it."""
    computes_twice: bool
    """Whether it counts on activation checkpointing. An accelerator finds out by itself if it can do without."""


def needs_of(charter: Charter, choices: Choices = Choices()) -> Needs:
    parameters, fragments = charter.model.parameters, charter.training.fragments
    outer = FLOAT_BYTES * _outer_vectors(charter.outer)
    state = FLOAT_BYTES + outer
    """Bytes a parameter of the Shared Base with its outer state."""
    result = result_bytes(charter.reduce)
    inner = inner_state_bytes(charter, choices)
    # The residual; and for the round's fragment the encoded results, and the rest that quantising the sums left. Where
    # members vote on a candidate base, the node makes it, and the trainer reads a copy.
    candidate = FLOAT_BYTES * isinstance(charter.quality, QualityVotes)
    node = outer + _KEPT_BYTES + (result + _KEPT_BYTES) / fragments + candidate
    # The Shared Base, and the update.
    shared = FLOAT_BYTES * (1 + 1 / fragments) + candidate
    # Besides states and results: the residual in int8, the Shared Base as a model, and inner states.
    states = choices.checkpoints + 1 + charter.model.is_from_folder
    # All results since the last checkpoint stay, and two rounds may pass while the next one is written.
    replayed = saves.checkpoint_rounds(charter, state * parameters, result * parameters / fragments) + 2
    results = max(KEPT_RESULTS, choices.has_trainer * replayed / fragments)
    disk = states * state + results * result + _KEPT_BYTES + FLOAT_BYTES + inner
    trainer_bytes, accelerator_bytes = _trainer(charter, choices) if choices.has_trainer else (0, 0)
    if not choices.has_trainer:
        disk -= inner  # a bootstrap node has state 0 in place of the exported model
    round_bytes = _round_bytes(charter)
    rule = charter.deadlines
    return Needs(
        parameters=parameters,
        node_bytes=_NODE_BYTES + round(node * parameters),
        shared_bytes=round(shared * parameters),
        trainer_bytes=trainer_bytes,
        accelerator_bytes=accelerator_bytes,
        disk_bytes=_LOGS_BYTES + round(disk * parameters) + choices.has_trainer * charter.model.adapter.frozen_bytes,
        round_bytes=round_bytes,
        frozen=holding_of(charter, choices).form if charter.model.is_adapter and choices.has_trainer else None,
        least_link_bps=rule.slowest_bps / _PATIENCE or 8 * round_bytes / rule.ceiling_s,
    )


def cpu_micro_batch(training: Training, *, is_adapter: bool = False) -> int:
    """Sequences that a CPU computes at once. The kernel kills a process that takes too much, so there is no retry."""
    tokens = _CPU_ADAPTER_TOKENS if is_adapter else _CPU_TOKENS
    return min(training.batch_size, max(1, tokens // training.sequence_length))


def holding_of(charter: Charter, choices: Choices) -> Holding:
    """The best way to hold an adapter run's model that fits, or else the smallest."""
    forms: tuple[Form, ...] = ("bf16", "nf4") if choices.frozen == "auto" else (choices.frozen,)
    # On a CPU bf16 only halves the time, which is not worth the loss that it causes in models of another type.
    is_bf16 = choices.has_bf16 and (choices.on_accelerator or charter.model.dtype == "bfloat16")
    passes = (True,) if choices.on_accelerator else (False, True)
    ways = [Holding(form, "bf16" if is_bf16 else "fp32", twice) for form in forms for twice in passes]

    def fits(way: Holding) -> bool:
        host_bytes, accelerator_bytes = _adapter_trainer(charter, choices, way)
        if choices.on_accelerator:
            return accelerator_bytes <= _USABLE * choices.device_bytes
        beside_bytes = needs_of(charter, replace(choices, has_trainer=False)).memory_bytes
        return beside_bytes + host_bytes <= _USABLE * choices.memory_bytes

    return next(filter(fits, ways), ways[-1])


def is_cut(charter: Charter, choices: Choices) -> bool:
    """Whether each rank gets a part of the model (FSDP). By default it does if the whole does not fit one device."""
    if _ranks(charter, choices) == 1 or charter.model.is_adapter:
        return False
    if choices.split != "auto":
        return choices.split == "parts"
    _, whole_bytes = _trainer(charter, replace(choices, split="whole"))
    return whole_bytes > _USABLE * choices.device_bytes


def shared_sequences(training: Training) -> int:
    """The sequences of a batch that ranks may share. Mode `gradient` sums its gradients on one device."""
    return 1 if training.mode == "gradient" else training.batch_size


def _ranks(charter: Charter, choices: Choices) -> int:
    return choices.devices if choices.own_trainer else devices_for(shared_sequences(charter.training), choices.devices)


def _trainer(charter: Charter, choices: Choices) -> tuple[int, int]:
    """The trainer's bytes of the machine's memory, and of each accelerator's."""
    if charter.model.is_adapter:
        return _adapter_trainer(charter, choices, holding_of(charter, choices))
    parameters, training, shape = charter.model.parameters, charter.training, shape_of(charter.model)
    ranks, is_sharded = _ranks(charter, choices), is_cut(charter, choices)
    share = 1 / ranks if is_sharded else 1
    aside = _aside_bytes(charter)
    held = FLOAT_BYTES if choices.own_trainer else 2 * FLOAT_BYTES + inner_state_bytes(charter, choices)
    if not choices.on_accelerator:
        tokens = 0 if choices.own_trainer else training.sequence_length * cpu_micro_batch(training)
        of_rank = _TRAINER_BYTES + round(share * (held + aside) * parameters)
        return ranks * of_rank + step_memory.on_cpu_bytes(shape, tokens), 0
    # Each rank first makes a whole model in the machine's memory. Shards are made on their devices.
    made = 0 if is_sharded else ranks * FLOAT_BYTES
    host = ranks * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES) + round((made + aside) * parameters)
    if choices.own_trainer:
        passing = 0
    elif is_sharded:
        passing = step_memory.least_sharded_bytes(shape, training.sequence_length, ranks)
    else:
        passing = step_memory.least_whole_bytes(shape, training.sequence_length)
    if not choices.own_trainer and (training.mode, training.recipe, choices.inner_state) == (
        "diloco",
        Recipe(),
        "full",
    ):
        passing = max(passing, round(share * FLOAT_BYTES * parameters))  # AdamW is not fused then, and copies a state
    if not choices.own_trainer and training.recipe.optimizer == "muon":
        passing = max(passing, step_memory.muon_bytes(shape.width * shape.inner_width, shape.layers * shape.of_layer))
    return host, DRIVER_BYTES + round(share * held * parameters) + passing


def _adapter_trainer(charter: Charter, choices: Choices, holding: Holding) -> tuple[int, int]:
    """The same in an adapter run. Each rank has the whole model. A peer's own script is taken to be as frugal."""
    parameters, training, shape = charter.model.parameters, charter.training, shape_of(charter.model)
    ranks = _ranks(charter, choices)
    held = adapter_memory.frozen_bytes(shape, holding.form)
    held += round((2 * FLOAT_BYTES + inner_state_bytes(charter, choices)) * parameters)
    host = _TRAINER_BYTES + _PEFT_BYTES + round(_aside_bytes(charter) * parameters)
    rows = 1 if holding.computes_twice else cpu_micro_batch(training, is_adapter=True)
    product_bytes = FLOAT_BYTES if holding.precision == "fp32" else HALF_BYTES
    tokens = rows * training.sequence_length
    passing = adapter_memory.passes_bytes(shape, tokens, product_bytes, computes_twice=holding.computes_twice)
    if not choices.on_accelerator:
        return ranks * (host + held + round(_ON_HEAP * passing)), 0
    # Experts are stacked in the machine's memory, since checkpoints have them one by one.
    return ranks * (host + _ACCELERATOR_HOST_BYTES + HALF_BYTES * shape.of_experts), DRIVER_BYTES + held + passing


def _aside_bytes(charter: Charter) -> float:
    """Bytes a parameter of the copies that a trainer keeps in the machine's memory."""
    # A trainer that scores a candidate base keeps its own weights meanwhile.
    aside = FLOAT_BYTES if isinstance(charter.quality, QualityVotes) else 0
    if not charter.training.waits:
        aside += FLOAT_BYTES / charter.training.fragments  # the weights of the last update
    return aside


def round_traffic(
    charter: Charter, *, seats: float, trainers: float, owned: float, trains: bool
) -> tuple[float, float]:
    """The bytes that a peer sends and receives in one all-reduce.

    Args:
        seats, trainers: all peers of its group, and those with updates; the peer itself counts.
        owned: the share of the chunks that it averages.
    """
    elements = charter.model.parameters / charter.training.fragments
    part = _MASKED_BYTES if isinstance(charter.aggregation, SecureSum) else part_bytes(charter.reduce)
    result = result_bytes(charter.reduce)
    sent = trains * (1 - owned) * part + owned * (seats - 1) * result
    received = owned * (trainers - trains) * part + (1 - owned) * result
    return elements * sent, elements * received


def _round_bytes(charter: Charter) -> int:
    """The bytes that a peer sends among equal genesis peers."""
    peers = max(2, len(charter.genesis.peers))
    return round(round_traffic(charter, seats=peers, trainers=peers, owned=1 / peers, trains=True)[0])


def part_bytes(reduce: Reduce) -> float:
    """Bytes a parameter of an update on its way between peers."""
    return _encoded_bytes(reduce.codec, reduce.block_elements)


def result_bytes(reduce: Reduce) -> float:
    """Bytes a parameter of results."""
    if not reduce.result_codec:
        return part_bytes(reduce)
    return _encoded_bytes(reduce.result_codec, BLOCK_ELEMENTS.get(reduce.result_codec, 1))


def _encoded_bytes(codec: Codec, block_elements: int) -> float:
    match codec:
        case "float32":
            return 4.0
        case "bfloat16":
            return 2.0
        case "int8":
            return 1.0 + 2 / block_elements
        case "int4":
            return 0.5 + 2 / block_elements
        case "int3":
            return 0.375 + 5 / block_elements
        case "int2":
            return 0.25 + 5 / block_elements


def _outer_vectors(outer: Outer) -> int:
    if isinstance(outer, AdamW):
        return 2
    return 1 if outer.momentum else 0


def inner_state_bytes(charter: Charter, choices: Choices) -> float:
    """Bytes a parameter that the built-in trainer's inner steps keep beside weights and gradients."""
    if choices.own_trainer:
        return 0
    adamw = 2 * FLOAT_BYTES
    if charter.training.mode == "gradient":
        return adamw  # as many for the sum of gradients, and the gradient that is being added
    is_muon = charter.training.recipe.optimizer == "muon"
    of_layers = FLOAT_BYTES if is_muon else 2 if choices.inner_state == "8bit" else adamw
    if charter.model.is_adapter:
        return of_layers
    # Embeddings always have AdamW's 32-bit states. With Muon the head has them too, unless states are 8-bit.
    shape = shape_of(charter.model)
    wide = shape.outside_layers if choices.inner_state == "full" else min(shape.of_embedding, shape.parameters)
    return of_layers + (adamw - of_layers) * wide / max(1, shape.parameters)
