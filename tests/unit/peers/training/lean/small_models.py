"""Small models with optimizers in the lean memory mode or in float32, and functions that read both in float32.

The *lean* mode saves memory. It holds each matrix in bfloat16 with a *correction* of eight more bits, its gradient in
bfloat16, and the optimizer's moments in blocks of 8-bit values.
"""

import json
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from peers.machine.accelerator import States, cpu
from peers.models.model import build
from peers.training.inner_optimizer import inner_optimizer, make_states
from peers.training.lean.rounding import Noise
from peers.training.lean.weights import is_corrected, make_lean
from peers.training.state.forms import fill, moments_of, sources_of
from swarm.charter.manifest import Recipe, Training
from swarm.vector import corrected

LLAMA = {
    "model_type": "llama",
    "vocab_size": 300,
    "hidden_size": 32,
    "intermediate_size": 136,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}
LEAN_WEIGHT_PRECISION = 2**-16
"""The relative precision of a bfloat16 weight together with its correction."""


def make_training(optimizer: Any, **changes: Any) -> Training:
    """Return the settings of a small run with "adamw" or "muon", and with clipping."""
    recipe = Recipe(optimizer=optimizer, beta2=0.95, decays_vectors=False, max_grad_norm=0.5)
    return replace(Training(batch_size=2, sequence_length=16, round_seconds=60, recipe=recipe), **changes)


class ModelWithOptimizer(NamedTuple):
    model: Any
    optimizer: torch.optim.Optimizer

    def step_randomly(self, seed: int) -> None:
        """Make a step with random gradients that bfloat16 holds exactly, so that all modes get the same ones."""
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.model.parameters():
            parameter.grad = torch.randn(parameter.shape, generator=generator).bfloat16().to(parameter)
        self.optimizer.step()

    def set_learning_rate(self, rate: float) -> None:
        for group in self.optimizer.param_groups:
            group["lr"] = rate


def build_with_optimizer(form: str, training: Training, **config: Any) -> ModelWithOptimizer:
    """Build `LLAMA` with these changes to its config, and an optimizer whose states are already allocated.

    The `form` is "lean", or for float32 weights either "full" or "8bit", which is the size of the optimizer's states.
    """
    model = build(json.dumps(LLAMA | config))
    if form == "lean":
        make_lean(model, "cpu")
    states: States = "8bit" if form == "8bit" else "full"
    optimizer = inner_optimizer(model, training, states, cpu())
    make_states(optimizer)
    return ModelWithOptimizer(model, optimizer)


def read_weights(model: nn.Module) -> Tensor:
    """Return all weights as one vector on the CPU, including the corrections of lean ones."""
    vectors: list[Tensor] = []
    for parameter in model.parameters():
        values = corrected.values(parameter) if is_corrected(parameter) else parameter.detach().flatten()
        vectors.append(values.cpu())
    return torch.cat(vectors)


def read_first_moments(model: nn.Module, optimizer: torch.optim.Optimizer) -> Tensor:
    """Return AdamW's first moments and Muon's momentum as one float32 vector, in whatever form they are held."""
    vectors: list[Tensor] = []
    for parameter in model.parameters():
        state = optimizer.state[parameter]
        is_adamw = len(moments_of(state)) == 2
        names = ("exp_avg", "exp_avg_sq") if is_adamw else ("momentum_buffer",)
        float32_state = {name: torch.zeros(parameter.shape) for name in names}
        fill(float32_state, sources_of(state), parameter, Noise("cpu"))
        vectors.append(float32_state[names[0]].flatten())
    return torch.cat(vectors)
