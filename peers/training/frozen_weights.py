"""Keeps the frozen weights of an adapter run on the trainer's device: in 16 bits if they fit, and else in NF4.

An *adapter run* trains only LoRA matrices, on top of a model that stays frozen. NF4 is bitsandbytes' 4-bit format.
"""

from typing import Any

import torch

from peers.machine.accelerator import Device, FrozenFormat, Precision
from peers.machine.device import NoMemoryError, cause_of, is_out_of_memory, release_memory
from peers.machine.trainer_memory import AdapterLayout
from peers.models.lora.frozen import place
from peers.training.attempts import require
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError

_SPARE_SHARE = 1 / 32
"""The share of the device that 16-bit weights leave free, since a layer's NF4 codes are made before it is freed."""


class FrozenWeights:
    """Places an adapter run's model on the device, and falls back to NF4. All ranks make the same calls."""

    def __init__(
        self, model: Any, layout: AdapterLayout, device: Device, ranks: Ranks = ALONE, *, is_auto: bool = False
    ) -> None:
        """Remember the model, without moving it yet.

        Args:
            model: A model from `peers.models.lora.frozen.map_adapted`.
            layout: The form and the precision to begin with.
            is_auto: Whether the form was predicted, and not chosen by the user. Only then may it change.
        """
        self.form: FrozenFormat = layout.form
        self.precision: Precision = layout.precision
        self.uses_checkpointing = layout.uses_checkpointing
        """Whether activation checkpointing is planned."""
        self._model = model
        self._device = device
        self._ranks = ranks
        self._is_auto = is_auto
        self._is_placed = False

    @property
    def description(self) -> str:
        """The form of the weights, as a phrase for the screen."""
        is_fp16 = self._model.get_input_embeddings().weight.dtype == torch.float16
        stored_type = "fp16" if is_fp16 else "bf16"
        if self.form == "bf16":
            return f"frozen weights in {stored_type}"
        if self._is_auto:
            return f"frozen weights in NF4, since {stored_type} does not fit"
        return "frozen weights in NF4"

    def place(self) -> None:
        """Put the model on the device, unless it is there. After a NoMemoryError, it may be called again."""
        while not self._is_placed:
            try:
                require("the model", self._place, self._device, self._ranks)
                self._is_placed = True
            except NoMemoryError:
                if not self.step_down():
                    raise
            release_memory()

    def step_down(self) -> bool:
        """Make the next `place` use NF4. Return False if the weights are NF4 already, or the user chose their form."""
        if not self._may_step_down:
            return False
        self.form = "nf4"
        self._is_placed = False
        return True

    @property
    def _may_step_down(self) -> bool:
        return self.form == "bf16" and self._is_auto

    def _place(self) -> None:
        spare_bytes = round(_SPARE_SHARE * self._device.memory_bytes) if self._may_step_down else 0
        # This tensor is never used. It only makes the placement fail unless that much memory is left over.
        spare = torch.empty(spare_bytes, dtype=torch.uint8, device=self._device.kind)
        try:
            place(self._model, self._device.kind, self.form)
        except RuntimeError as error:
            if self.form != "nf4" or is_out_of_memory(error):
                raise
            raise DeviceError(
                f"bitsandbytes' NF4 does not work on {self._device.name} ({cause_of(error)}): take another --device, "
                "or train with `tapestry join --frozen bf16` if that fits"
            ) from None
        del spare
