"""Counts a step on the lean and streamed modes, as `tracker.py` counts one in float32.

Fake tensors are all on one device. In streamed mode, what exists before the step is host memory: weights,
corrections, gradients and optimizer state. New tensors count for the device. Copies take no time here, so
the count lacks a gradient on its way to the host, and the pinned buffers.
"""

from contextlib import nullcontext
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.distributed._tools.mem_tracker import MemTracker

from peers.machine.accelerator import Device, MemoryMode
from peers.training.held_out import HeldOutText
from peers.training.lean import stepping
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter.manifest import Charter
from swarm.vector.corrected import correction_of

_MICRO_BATCHES = 2
"""The second pass has the gradients of the first beside it."""


class Tracked(NamedTuple):
    device_bytes: int
    host_bytes: int


class _NoModules(nullcontext[None]):
    """In place of the statistics by module. They allow one pass only, and their hooks keep streamed layers alive."""

    is_bw = False

    def register_user_hooks(self, *_: object) -> None: ...

    def clear_user_hooks(self) -> None: ...


def track_step(charter: Charter, memory_mode: MemoryMode, card_bytes: int) -> Tracked:
    """The peak of a whole step with its optimizer, one sequence at a time, and of the scoring after it."""
    model = model_for(charter.model.config_json, memory_mode=memory_mode)
    assert sum(parameter.numel() for parameter in model.parameters()) == charter.model.parameters
    card = Device("cpu", "a card without room for a second sequence", card_bytes, ("bf16",), free_bytes=1)
    options = StepOptions(memory_mode=memory_mode, precision="bf16", boundary=0)
    tokens_BL = np.ones((_MICRO_BATCHES, charter.training.sequence_length + 1), np.int64)
    with (
        FakeTensorMode(allow_non_fake_inputs=True),
        patch.object(stepping, "CPU_ELEMENTS", stepping.MAX_ELEMENTS),
        patch.object(FakeTensor, "__bool__", lambda _: True),  # the step asks whether its gradient is finite
    ):
        step = InnerStep(model, charter.training, card, options)
        step.make_states()
        step.accumulator.setting = (1, True)
        tracker: Any = MemTracker()
        tracker.track_external(*_persistent_tensors(step))
        tracker._mod_tracker = _NoModules()
        host_bytes = _total(tracker, "current") if memory_mode == "streamed" else 0
        with tracker:
            step(torch.from_numpy(tokens_BL))
            assert HeldOutText(tokens_BL[:1], step).nats_of(model) is not None
    return Tracked(_total(tracker, "peak") - host_bytes, host_bytes)


def _persistent_tensors(step: InnerStep) -> list[torch.Tensor]:
    weights = (tensor for weight in step.model.parameters() for tensor in (weight, correction_of(weight), weight.grad))
    states = (tensor for state in step.inner.state.values() for tensor in state.values())
    return [tensor for tensor in (*weights, *states, *step.model.buffers()) if isinstance(tensor, torch.Tensor)]


def _total(tracker: Any, when: str) -> int:
    return tracker.get_tracker_snapshot(when)[torch.device("cpu")]["Total"]
