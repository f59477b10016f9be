"""Keeps the frozen weights of an adapter run on the trainer's device: in 16 bits if they fit, and else in NF4."""

from typing import Any

import torch

from peers.machine.accelerator import Device, Form, Precision
from peers.machine.device import NoMemoryError, cause_of, is_out_of_memory, release_memory
from peers.machine.trainer_memory import Holding
from peers.models.lora.frozen import place
from peers.training.attempts import require
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError

_SPARE = 1 / 32
"""A share of the device that 16-bit weights leave free. A layer's NF4 codes need room before its weights are freed."""


class FrozenWeights:
    """All ranks make the same calls."""

    def __init__(
        self, model: Any, holding: Holding, device: Device, ranks: Ranks = ALONE, *, is_auto: bool = False
    ) -> None:
        """
        Args:
            model: from `peers.models.lora.frozen.mapped`.
            is_auto: whether the form was predicted, and not typed. Only then may it change.
        """
        self.form: Form = holding.form
        self.precision: Precision = holding.precision
        self.computes_twice = holding.computes_twice
        self._model = model
        self._device = device
        self._ranks = ranks
        self._is_auto = is_auto
        self._is_placed = False

    @property
    def description(self) -> str:
        """For the screen."""
        own = "fp16" if self._model.get_input_embeddings().weight.dtype == torch.float16 else "bf16"
        if self.form == "bf16":
            return f"frozen weights in {own}"
        return "frozen weights in NF4" + (f", since {own} does not fit" if self._is_auto else "")

    def place(self) -> None:
        """Puts the model on the device, unless it is there. Raises NoMemoryError; it may be called again."""
        while not self._is_placed:
            try:
                require("the model", self._place, self._device, self._ranks)
                self._is_placed = True
            except NoMemoryError:
                if not self.step_down():
                    raise
            release_memory()

    def step_down(self) -> bool:
        """Makes NF4 the form of the next `place`. False if it is already, or if the user has chosen."""
        if not self._may_step_down:
            return False
        self.form, self._is_placed = "nf4", False
        return True

    @property
    def _may_step_down(self) -> bool:
        return self.form == "bf16" and self._is_auto

    def _place(self) -> None:
        spare_bytes = round(_SPARE * self._device.memory_bytes) if self._may_step_down else 0
        spare = torch.empty(spare_bytes, dtype=torch.uint8, device=self._device.kind)
        try:
            place(self._model, self._device.kind, self.form)
        except RuntimeError as error:
            if self.form != "nf4" or is_out_of_memory(error):
                raise
            raise DeviceError(
                f"bitsandbytes' NF4 does not work on {self._device.name} ({cause_of(error)}): give --frozen bf16 if "
                "that fits, or take another --device"
            ) from None
        del spare
