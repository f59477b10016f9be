"""A peer's own choices, and the facts about its machine, that decide what a run needs of it."""

from dataclasses import dataclass
from typing import Literal

from peers.machine.accelerator import Form, Frozen, Precision, Rung, Split, devices_for
from swarm.charter.manifest import Charter, Training


@dataclass(frozen=True, kw_only=True)
class Choices:
    """A peer's own choices that change what a run needs of its machine."""

    devices: int = 1
    """Each device has a rank of the trainer. Ranks rest if a batch cannot be shared evenly with them."""
    on_accelerator: bool = False
    split: Split = "auto"
    device_bytes: int = 0
    """The memory of the smallest accelerator, which decides the rung and the split `auto`; 0 if unknown."""
    device_free_bytes: int = 0
    """Its free part; 0 if unknown. Ranks shard a model that fits only an empty device."""
    rung: Rung | Literal["auto"] = "auto"
    is_private: bool = False
    """Whether the trainer uses differential privacy."""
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
    """The machine's memory that the peer may take; 0 if unknown. It decides the placement, and how a CPU trains."""


@dataclass(frozen=True)
class Holding:
    """How a trainer holds an adapter run's model."""

    form: Form
    precision: Precision
    """Of the products. Never fp16: weights that were trained in bf16 may overflow it."""
    computes_twice: bool
    """Whether it counts on activation checkpointing. An accelerator finds out by itself if it can do without."""


def shared_sequences(training: Training) -> int:
    """The sequences of a batch that ranks may share. Mode `gradient` sums its gradients on one device."""
    return 1 if training.mode == "gradient" else training.batch_size


def ranks_of(charter: Charter, choices: Choices) -> int:
    """The ranks that work."""
    return choices.devices if choices.own_trainer else devices_for(shared_sequences(charter.training), choices.devices)
