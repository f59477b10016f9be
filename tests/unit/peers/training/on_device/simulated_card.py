"""A small model on the simulated device, and ways to make its memory run out."""

import json
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from simulated_device import machine
from simulated_device.driver import DRIVER

from peers.machine.accelerator import Device
from peers.machine.device import release_memory
from peers.machine.trainer_memory import AdapterLayout
from peers.models.lora.adapter import add_adapter
from peers.models.lora.frozen import freeze
from peers.models.model import build
from peers.training.frozen_weights import FrozenWeights
from peers.training.sharding import local
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter.manifest import Recipe, Training
from swarm.charter.model import Adapter
from swarm.diloco.ranks import ALONE, Ranks
from swarm.vector.flatten import named_parameters, scatter
from tests.unit.diloco.fake_node import flatten_weights

MODEL = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
TRAINING = Training(inner_steps=2, batch_size=4, sequence_length=64, recipe=Recipe(beta2=0.95, max_grad_norm=0.5))
_BELOW_CALLERS = (__name__, "simulated_device", "torch._ops")
USUAL = StepOptions()
TOKENS_BL = torch.randint(256, (4, 65), generator=torch.Generator().manual_seed(0))


def step_on(
    device: Device,
    options: StepOptions = USUAL,
    training: Training = TRAINING,
    said: list[str] | None = None,
    **model: Any,
) -> InnerStep:
    """A step whose model always has the same weights. Its reports go to `said`."""
    config = json.dumps(MODEL | model)
    told = [] if said is None else said
    made = model_for(config, is_sharded=options.is_sharded)
    step = InnerStep(made, training, device, options, lambda size, reason: told.append(f"{size}: {reason}"))
    scatter(flatten_weights(build(config)), named_parameters(step.model))
    return step


def adapter_step_on(
    device: Device, holding: AdapterLayout, ranks: Ranks = ALONE, said: list[str] | None = None
) -> InnerStep:
    """A step whose frozen weights outweigh its passes. They may go to NF4."""
    model = build(json.dumps(MODEL | {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 6}))
    told = [] if said is None else said
    freeze(model)
    add_adapter(model, Adapter(rank=1, alpha=2, targets=("q_proj", "v_proj")))
    frozen = FrozenWeights(model, holding, device, ranks, is_auto=True)
    options = StepOptions(ranks=ranks, frozen=frozen)
    return InnerStep(model, TRAINING, device, options, lambda _, reason: told.append(f"{frozen.description}; {reason}"))


def flat(tensors: Any) -> torch.Tensor:
    """Whole tensors, of shards too, as one vector on the CPU."""
    wholes = (each.full_tensor() if local(each) is not each else each for each in tensors)
    return torch.cat([each.detach().cpu().flatten() for each in wholes])


def gradient_of(step: InnerStep) -> torch.Tensor:
    return flat(each.grad for each in step.model.parameters())


def distance(ours: torch.Tensor, right: torch.Tensor) -> float:
    return float((ours - right).norm() / right.norm())


def leave(free_bytes: int | None) -> None:
    """Lets another program take this process's card, except for the given number of bytes. None ends that program."""
    release_memory()
    taken_bytes = 0 if free_bytes is None else DRIVER.card.memory_bytes - DRIVER.used_bytes - free_bytes
    machine.fill(Path(machine.__file__).parent, taken_bytes, DRIVER.index)


def extra_bytes(work: Any) -> int:
    """The memory that some work takes at its peak, beyond what was held before."""
    release_memory()
    before_bytes = DRIVER.peak_bytes = DRIVER.used_bytes
    work()
    return DRIVER.peak_bytes - before_bytes


@contextmanager
def failing(number: int | None) -> Generator[list[str]]:
    """Makes only the allocation with this number fail. Yields a list of the function that made each allocation."""
    allocate = DRIVER.allocate
    callers = list[str]()

    def allocate_or_fail(size_bytes: int) -> None:
        if size_bytes:
            frames = (frame for frame, _ in traceback.walk_stack(None))
            named = (f"{frame.f_globals['__name__']}.{frame.f_code.co_name}" for frame in frames)
            callers.append(next((name for name in named if not name.startswith(_BELOW_CALLERS)), "autograd"))
            if len(callers) - 1 == number:
                raise torch.OutOfMemoryError("out of memory, as planned")
        allocate(size_bytes)

    with patch.object(DRIVER, "allocate", allocate_or_fail):
        yield callers
