"""Computes from a charter what a run needs of a peer's machine: memory, disk, and bytes in each round.

Nothing slow is imported, so that a peer can refuse before torch is loaded. Bytes a parameter are those of the vectors
that node and trainer hold at their peak. `python -m tests.lab.large` compares them with real peers.
"""

import json
from dataclasses import dataclass
from typing import Any, Literal, cast

from swarm.charter.manifest import (
    BLOCK_ELEMENTS,
    AdamW,
    Charter,
    Codec,
    Outer,
    QualityVotes,
    Reduce,
    SecureSum,
    Training,
)
from swarm.charter.model_config import text_config

FLOAT_BYTES = 4
KEPT_RESULTS = 9
"""Rounds whose results are on the disk at once."""
_KEPT_BYTES = 1
"""Bytes of an element that a round leaves for the next, in int8."""
_PATIENCE = 2
"""A round lasts at most so many times the time that the charter's slowest link needs."""
_MASKED_BYTES = 2
"""Bytes of an element of an update under secure sums."""

_KEPT_WIDTHS, _KEPT_INNER_WIDTHS, _KEPT_LOGITS = 10, 4, 3
"""Floats kept for each token: per layer, for its width and its inner layer's width; at the end, for each word."""

_CPU_TOKENS = 4096
"""Larger micro-batches make a CPU no faster."""
_NODE_BYTES = 190 * 10**6
"""The command, the node and the daemon, without any vector."""
_TRAINER_BYTES = 310 * 10**6
"""A trainer with torch and transformers imported."""
_ACCELERATOR_HOST_BYTES = 2 * 10**9
"""The machine's own memory that an accelerator's driver and libraries take."""
_ACCELERATOR_BYTES = 10**9
"""The accelerator's memory that they take."""
_CAST_BYTES = 2
"""A weight's copy in the precision that the accelerator computes in, beside the float32 weight."""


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
    """Memory of the accelerator; 0 where the CPU trains."""
    disk_bytes: int
    """In the state folder, once the run is under way."""
    round_bytes: int
    """Sent in each round; about as many are received."""
    least_link_bps: float
    """Rounds do not wait for a peer whose link is slower."""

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
    """Each device has a rank of the trainer."""
    on_accelerator: bool = False
    has_trainer: bool = True
    """False for an auxiliary peer."""
    own_trainer: bool = False
    """Whether the peer's own script trains: only the size of its weights is known."""
    inner_state: Literal["full", "8bit"] = "full"
    """The precision of AdamW's states in the built-in trainer."""
    checkpoints: int = 2
    """States kept on the disk."""


def needs_of(charter: Charter, choices: Choices = Choices()) -> Needs:
    parameters, fragments = charter.model.parameters, charter.training.fragments
    outer = FLOAT_BYTES * _outer_vectors(charter.outer)
    state = FLOAT_BYTES + outer
    """Bytes a parameter of the Shared Base with its outer state."""
    result = result_bytes(charter.reduce)
    inner = 0 if choices.own_trainer else _inner_state_bytes(charter, choices.inner_state)
    # The residual; and for the round's fragment the encoded results, and the rest that quantising the sums left. Where
    # members vote on a candidate base, the node makes it, and the trainer reads a copy.
    candidate = FLOAT_BYTES * isinstance(charter.quality, QualityVotes)
    node = outer + _KEPT_BYTES + (result + _KEPT_BYTES) / fragments + candidate
    # The Shared Base, and the update.
    shared = FLOAT_BYTES * (1 + 1 / fragments) + candidate
    # Besides states and results: the residual in int8, the Shared Base as a model, and inner states.
    states = choices.checkpoints + 1 + charter.model.is_from_folder
    disk = states * state + KEPT_RESULTS * result + _KEPT_BYTES + FLOAT_BYTES + inner
    trainer_bytes, accelerator_bytes = _trainer(charter, choices, inner)
    if not choices.has_trainer:
        trainer_bytes = accelerator_bytes = 0
        disk -= inner  # a bootstrap node has state 0 in place of the exported model
    round_bytes = _round_bytes(charter)
    rule = charter.deadlines
    return Needs(
        parameters=parameters,
        node_bytes=_NODE_BYTES + round(node * parameters),
        shared_bytes=round(shared * parameters),
        trainer_bytes=trainer_bytes,
        accelerator_bytes=accelerator_bytes,
        disk_bytes=round(disk * parameters),
        round_bytes=round_bytes,
        least_link_bps=rule.slowest_bps / _PATIENCE or 8 * round_bytes / rule.ceiling_s,
    )


def cpu_micro_batch(training: Training) -> int:
    """Sequences that a CPU computes at once. The kernel kills a process that takes too much, so there is no retry."""
    return min(training.batch_size, max(1, _CPU_TOKENS // training.sequence_length))


def _trainer(charter: Charter, choices: Choices, inner: int) -> tuple[int, int]:
    """The trainer's bytes of the machine's memory, and of the accelerator's.

    Args:
        inner: bytes a parameter of the inner optimizer's states.
    """
    parameters = charter.model.parameters
    # A trainer that scores a candidate base keeps its own weights in the machine's memory meanwhile.
    aside = FLOAT_BYTES if isinstance(charter.quality, QualityVotes) else 0
    if not charter.training.waits:
        aside += FLOAT_BYTES / charter.training.fragments  # the weights of the last update
    weights = FLOAT_BYTES if choices.own_trainer else 2 * FLOAT_BYTES + inner  # with their gradients
    if not choices.on_accelerator:
        activations = 0 if choices.own_trainer else _activation_bytes(charter, cpu_micro_batch(charter.training))
        return choices.devices * (_TRAINER_BYTES + round((weights + aside) * parameters)) + activations, 0
    # The model is first made in the machine's memory. A batch that does not fit is cut, down to one sequence.
    host = choices.devices * (_TRAINER_BYTES + _ACCELERATOR_HOST_BYTES) + round((FLOAT_BYTES + aside) * parameters)
    if choices.own_trainer:
        return host, _ACCELERATOR_BYTES + weights * parameters
    return host, _ACCELERATOR_BYTES + (weights + _CAST_BYTES) * parameters + _least_activation_bytes(charter)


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


def _inner_state_bytes(charter: Charter, kept: Literal["full", "8bit"]) -> int:
    """Bytes a parameter that inner steps keep beside weights and gradients."""
    if charter.training.mode == "gradient":
        return 2 * FLOAT_BYTES  # the sum of gradients, and the gradient that is being added
    if charter.training.recipe.optimizer == "muon":
        return FLOAT_BYTES
    return 2 * (1 if kept == "8bit" else FLOAT_BYTES)


def _activation_bytes(charter: Charter, rows: int) -> int:
    """Bytes that the forward pass keeps for the backward pass of `rows` sequences; 0 if unknown.

    Counted for today's decoders: a layer's share grows with its width and that of its inner layer.
    """
    shape = _shape_of(charter.model.config_json)
    if shape is None:
        return 0
    tokens = charter.training.sequence_length * rows
    return FLOAT_BYTES * tokens * (shape.layers * shape.kept_by_layer + _KEPT_LOGITS * shape.words)


def _least_activation_bytes(charter: Charter) -> int:
    """Bytes for one sequence if layers keep only their inputs, and logits are computed in pieces."""
    shape = _shape_of(charter.model.config_json)
    if shape is None:
        return 0
    return FLOAT_BYTES * charter.training.sequence_length * (shape.layers * shape.width + shape.kept_by_layer)


@dataclass(frozen=True, kw_only=True)
class _Shape:
    width: int
    inner_width: int
    layers: int
    words: int

    @property
    def kept_by_layer(self) -> int:
        """Floats a token, between the forward and the backward pass."""
        return _KEPT_WIDTHS * self.width + _KEPT_INNER_WIDTHS * self.inner_width


_NAMES = {
    "width": ("hidden_size", "n_embd", "d_model", "dim"),
    "inner_width": ("intermediate_size", "n_inner", "ffn_dim", "d_ff"),
    "layers": ("num_hidden_layers", "n_layer", "n_layers", "num_layers"),
    "words": ("vocab_size",),
}
"""Their names in configs of transformers."""


def _shape_of(config_json: str) -> _Shape | None:
    try:
        fields = cast(object, json.loads(config_json or "null"))
    except json.JSONDecodeError:
        return None
    if not isinstance(fields, dict):
        return None
    fields = text_config(cast(dict[str, Any], fields))
    found = {
        ours: next((fields[name] for name in names if isinstance(fields.get(name), int)), 0)
        for ours, names in _NAMES.items()
    }
    if not found["width"] or not found["layers"]:
        return None
    return _Shape(**{**found, "inner_width": found["inner_width"] or 4 * found["width"]})
