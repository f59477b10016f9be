"""Training steps for a small model on a simulated GPU, and ways to make that GPU's memory run out.

The GPU is the torch device "sim" of `tests/simulated_device`, whose `DRIVER` counts and limits its memory. It exists
only in the processes that `test_on_device.py` starts.
"""

import json
import traceback
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from simulated_device import machine
from simulated_device.driver import DRIVER

from peers.machine import product_timing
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

MODEL_CONFIG = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
TRAINING = Training(inner_steps=2, batch_size=4, sequence_length=64, recipe=Recipe(beta2=0.95, max_grad_norm=0.5))
TOKENS_BL = torch.randint(256, (4, 65), generator=torch.Generator().manual_seed(0))
_DEFAULT_OPTIONS = StepOptions()
_ALLOCATOR_MODULES = (__name__, "simulated_device", "torch._ops")
"""The modules on the stack between an allocation and the code that has asked for it."""


def make_step(
    device: Device,
    options: StepOptions = _DEFAULT_OPTIONS,
    training: Training = TRAINING,
    reports: list[str] | None = None,
    **config: Any,
) -> InnerStep:
    """Return a training step for `MODEL_CONFIG` with these changes, always with the same initial weights.

    Whenever the step changes its settings, it appends "MICRO_BATCH: REASON" to `reports`.
    """

    def report(micro_batch: int, reason: str) -> None:
        if reports is not None:
            reports.append(f"{micro_batch}: {reason}")

    config_json = json.dumps(MODEL_CONFIG | config)
    step = InnerStep(model_for(config_json, is_sharded=options.is_sharded), training, device, options, report)
    scatter(flatten_weights(build(config_json)), named_parameters(step.model))
    return step


def make_adapter_step(
    device: Device, layout: AdapterLayout, ranks: Ranks = ALONE, reports: list[str] | None = None
) -> InnerStep:
    """Return a step for a LoRA adapter. Its frozen weights take most of its memory, and may fall back to NF4."""
    model = build(json.dumps(MODEL_CONFIG | {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 6}))
    freeze(model)
    add_adapter(model, Adapter(rank=1, alpha=2, targets=("q_proj", "v_proj")))
    frozen = FrozenWeights(model, layout, device, ranks, is_auto=True)

    def report(micro_batch: int, reason: str) -> None:
        if reports is not None:
            reports.append(f"{frozen.description}; {reason}")

    return InnerStep(model, TRAINING, device, StepOptions(ranks=ranks, frozen=frozen), report)


class Fault:
    """While it is on, a model's activations overflow in 16 bits, and optionally in float32 too."""

    def __init__(self, step: InnerStep, *, spares_float32: bool = True) -> None:
        self.is_on = False
        self._spares_float32 = spares_float32
        step.model.model.layers[0].mlp.register_forward_hook(self._spoil)

    def _spoil(self, _module: object, _inputs: object, output: torch.Tensor) -> torch.Tensor:
        is_spared = self._spares_float32 and output.dtype == torch.float32
        return output * torch.inf if self.is_on and not is_spared else output


def flatten_on_cpu(tensors: Iterable[Any]) -> torch.Tensor:
    """Return the tensors as one vector on the CPU. Sharded ones are gathered, so all ranks have to call this."""
    vectors: list[torch.Tensor] = []
    for tensor in tensors:
        is_sharded = local(tensor) is not tensor
        whole = tensor.full_tensor() if is_sharded else tensor
        vectors.append(whole.detach().cpu().flatten())
    return torch.cat(vectors)


def weights_of(step: InnerStep) -> torch.Tensor:
    return flatten_on_cpu(step.model.parameters())


def gradient_of(step: InnerStep) -> torch.Tensor:
    return flatten_on_cpu(parameter.grad for parameter in step.model.parameters() if parameter.requires_grad)


def first_moments_of(step: InnerStep) -> torch.Tensor:
    return flatten_on_cpu(state["exp_avg"] for state in step.inner.state.values())


def set_game_memory(size_bytes: int) -> None:
    """Let another program, such as a game, hold this much of this process's card."""
    machine.fill(Path(machine.__file__).parent, size_bytes, DRIVER.index)


def start_game(*, leaving_bytes: int) -> None:
    """Let another program take all of the card's memory that no tensor uses, except for this many bytes."""
    release_memory()
    set_game_memory(DRIVER.card.memory_bytes - DRIVER.used_bytes - leaving_bytes)


def end_game() -> None:
    release_memory()
    set_game_memory(0)


def end_game_while_waiting(_seconds: object) -> bool:
    """End the game, and tell a `MemoryWaiter` to keep trying. This replaces the function with which it idles."""
    end_game()
    return True


def measure_peak_bytes(work: Callable[[], object]) -> int:
    """Return the card's memory that some work takes at its peak, beyond what was in use before."""
    release_memory()
    bytes_before = DRIVER.used_bytes
    DRIVER.peak_bytes = bytes_before
    work()
    return DRIVER.peak_bytes - bytes_before


def _find_allocating_function() -> str:
    for frame, _ in traceback.walk_stack(None):
        name = f"{frame.f_globals['__name__']}.{frame.f_code.co_name}"
        if not name.startswith(_ALLOCATOR_MODULES):
            return name
    return "autograd"  # its thread has no other Python frames


@contextmanager
def record_allocations(failing_index: int | None = None) -> Generator[list[str]]:
    """Yield a list that collects the name of the function that makes each allocation on the card."""
    real_allocate = DRIVER.allocate
    callers: list[str] = []

    def allocate(size_bytes: int) -> None:
        caller = _find_allocating_function()
        if size_bytes and not caller.startswith(product_timing.__name__):  # a probe does without its timing
            index = len(callers)
            callers.append(caller)
            if index == failing_index:
                raise torch.OutOfMemoryError("out of memory, as planned")
        real_allocate(size_bytes)

    with patch.object(DRIVER, "allocate", allocate):
        yield callers


@contextmanager
def fail_allocation(index: int | None) -> Generator[None]:
    """Make one allocation inside this context run out of memory, counting from 0. With None, none does."""
    with record_allocations(failing_index=index):
        yield
