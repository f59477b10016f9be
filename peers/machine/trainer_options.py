"""Declares the built-in trainer's options. Each field is an option of `tapestry join`, and is passed to the trainer."""

import inspect
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Literal

import typer

from peers.machine.accelerator import Frozen, MemoryModeChoice, PrecisionChoice, Split, States

_option = partial(typer.Option, rich_help_panel="Trainer")
_MEMORY_MODE_HELP = (
    "float32; lean: bf16, 8-bit states; streamed: layers pass through the GPU; auto: the fastest that fits."
)
_PRECISION_HELP = "Of the forward and backward passes; auto: 16 bits where a GPU is fast, finite and accurate in them."


@dataclass(frozen=True, kw_only=True)
class MachineOptions:
    """The options that also apply to a peer without the built-in trainer."""

    device: Annotated[
        Literal["auto", "cpu", "cuda", "mps", "xpu"],
        _option(description="auto takes the accelerator, if there is one."),
    ] = "auto"
    devices: Annotated[
        int | None, _option(description="Ranks, one a device; all accelerators if left out.", ge=1, le=64)
    ] = None
    checkpoints: Annotated[int, _option(description="Checkpoints to keep.", ge=1, rich_help_panel="Disk")] = 2


@dataclass(frozen=True, kw_only=True)
class TrainerOptions(MachineOptions):
    """All options of the built-in trainer."""

    seed: Annotated[
        int, _option(description="Seed of the order in which data is drawn.", ge=0, rich_help_panel="Data")
    ] = 0
    memory_mode: Annotated[MemoryModeChoice, _option(description=_MEMORY_MODE_HELP, metavar="MODE")] = "auto"
    precision: Annotated[PrecisionChoice, _option(description=_PRECISION_HELP)] = "auto"
    split: Annotated[
        Split, _option(description="whole: a replica on each rank; parts: FSDP; auto: FSDP if needed.")
    ] = "auto"
    inner_state: Annotated[States, _option(description="Precision of AdamW's state in float32 mode.")] = "full"
    frozen: Annotated[Frozen, _option(description="The frozen weights of an adapter run; auto: bf16 if that fits.")] = (
        "auto"
    )
    threads: Annotated[int | None, _option(description="CPU threads: 1, or without a GPU all cores but one.", ge=1)] = (
        None
    )


TRAINER_OPTIONS = tuple(inspect.get_annotations(TrainerOptions))
"""The names of the options that only the built-in trainer has. `get_annotations` leaves out inherited fields."""
