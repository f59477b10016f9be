"""Runs the trainer's own step on fake tensors, and counts their bytes with torch's memory tracker.

Fake tensors have shapes and no data, so a model of any size fits. They are CPU tensors under bf16 autocast: torch's CPU
build cannot fake a GPU. Sharded models run as rank 0 of torch's `fake` process group. The count leaves out the driver,
the allocator's fragmentation and the workspaces of kernels.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed._tools.mem_tracker import MemTracker
from torch.distributed.device_mesh import DeviceMesh
from torch.testing._internal.distributed.fake_pg import FakeStore

from peers.machine.accelerator import Device
from peers.training.held_out import HeldOutText
from peers.training.sharding import local
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.diloco.ranks import Ranks
from tests.lab.sizes.rows import Row

_MICRO_BATCHES = 2
"""The second pass has the gradients of the first beside it. Further ones add nothing."""


def peak_bytes(row: Row) -> int:
    """One device's peak in a step that needs least, and in the scoring of held-out text after it."""
    charter = row.charter
    devices = row.devices
    card = Device("cpu", "a card that is just large enough", row.needs.accelerator_bytes, ("bf16",))
    model = model_for(charter.model.config_json, is_sharded=True)
    assert sum(parameter.numel() for parameter in model.parameters()) == charter.model.parameters
    options = StepOptions(ranks=Ranks(0, devices), is_sharded=devices > 1, precision="bf16", boundary=0)
    with _fake_group(devices), FakeTensorMode(allow_non_fake_inputs=True):
        fake_weights(model)
        step = InnerStep(model, charter.training, card, options)
        step.accumulator.setting = (1, True)
        return tracked_bytes(step)


def tracked_bytes(step: InnerStep) -> int:
    """The peak of a step on fake tensors, and of scoring."""
    model = step.model
    _warm_up(step)
    tokens_BL = np.ones((_MICRO_BATCHES, step.training.sequence_length + 1), np.int64)
    states = (tensor for state in step.inner.state.values() for tensor in state.values())
    tracker: Any = MemTracker()
    tracker.track_external(*map(local, (*model.parameters(), *model.buffers(), *states)))
    tracker._mod_tracker.register_user_hooks = lambda *hooks: None  # statistics by module allow one pass only
    with tracker:
        step(torch.from_numpy(tokens_BL))
        assert HeldOutText(tokens_BL[:1], step).nats_of(model) is not None
    return tracker.get_tracker_snapshot("peak")[torch.device("cpu")]["Total"]


def _warm_up(step: InnerStep) -> None:
    """DTensor works out an operation's first result on whole fake tensors, which the tracker would count."""
    step.updater.make_states()
    for parameter in step.model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    step.updater.step(torch.zeros(()))
    step.model.zero_grad(set_to_none=True)


def fake_weights(model: Any) -> None:
    """Replace the model's parameters and buffers by fake tensors, and keep tied parameters tied."""
    replacements: dict[torch.Tensor, torch.nn.Parameter] = {}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            setattr(
                module,
                name,
                replacements.setdefault(
                    parameter, torch.nn.Parameter(torch.empty(parameter.shape), parameter.requires_grad)
                ),
            )
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, torch.empty(buffer.shape, dtype=buffer.dtype))
    model._apply = lambda move: model  # the weights are on their device, and torch cannot swap fake ones


@contextmanager
def _fake_group(count: int) -> Generator[None]:
    dist.init_process_group("fake", rank=0, world_size=count, store=FakeStore())
    mesh = DeviceMesh("cpu", list(range(count)))  # now, since a fake tensor could not hold its ranks
    try:
        with patch.object(DeviceMesh, "from_group", return_value=mesh):
            yield
    finally:
        dist.destroy_process_group()
