"""Counts an adapter's step on fake tensors, as `tests.lab.sizes.tracker` counts a whole model's."""

from typing import Any
from unittest.mock import patch

import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from peers.machine.accelerator import Device
from peers.models.lora import frozen
from peers.models.lora.adapter import add_adapter
from peers.training.frozen_weights import FrozenWeights
from peers.training.step import InnerStep, StepOptions, model_for
from tests.lab.adapter_memory.cases import Case
from tests.lab.sizes.tracker import fake_weights, tracked_bytes


def peak_bytes(case: Case) -> int:
    """Return one device's peak over the most frugal training step, and the scoring of held-out text after it."""
    charter = case.charter
    card = Device("cpu", "a card that is just large enough", case.needs().accelerator_bytes, ("bf16",))
    model: Any = model_for(charter.model.config_json, is_sharded=True)
    frozen.freeze(model)
    add_adapter(model, charter.model.adapter)
    assert (
        sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
        == charter.model.parameters
    )
    with (
        FakeTensorMode(allow_non_fake_inputs=True),
        patch.object(frozen, "MOVE_PIECE_ELEMENTS", 2**40),  # thousands of pieces would only take time
        patch.object(frozen, "forget_pages"),
    ):
        fake_weights(model)
        options = StepOptions(boundary=0, frozen=FrozenWeights(model, case.holding, card))
        step = InnerStep(model, charter.training, card, options)
        assert step.accumulator.setting == (1, True)
        assert any(parameter.dtype == torch.uint8 for parameter in model.parameters()) == (case.form == "nf4")
        return tracked_bytes(step)
