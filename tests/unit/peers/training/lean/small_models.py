"""Small lean models, and their weights and states in float32."""

import json
from typing import Any

import torch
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


def training_with(optimizer: Any, **fields: Any) -> Training:
    recipe = Recipe(optimizer=optimizer, beta2=0.95, decays_vectors=False, max_grad_norm=0.5)
    return Training(**{"batch_size": 2, "sequence_length": 16, "round_seconds": 60, "recipe": recipe} | fields)


def made(form: str, training: Training, **config: Any) -> tuple[Any, torch.optim.Optimizer]:
    """A model with its optimizer and allocated states. The form is "lean", or the float32 mode's "full" or "8bit"."""
    model = build(json.dumps(LLAMA | config))
    if form == "lean":
        make_lean(model, "cpu")
    states: States = "8bit" if form == "8bit" else "full"
    inner = inner_optimizer(model, training, states, cpu())
    make_states(inner)
    return model, inner


def step_randomly(model: nn.Module, inner: torch.optim.Optimizer, seed: int) -> None:
    """A step with gradients that bfloat16 holds exactly."""
    random = torch.Generator().manual_seed(seed)
    for each in model.parameters():
        each.grad = torch.randn(each.shape, generator=random).bfloat16().to(each)
    inner.step()


def weights_of(model: nn.Module) -> Tensor:
    found = (corrected.values(each) if is_corrected(each) else each.detach().flatten() for each in model.parameters())
    return torch.cat([each.cpu() for each in found])


def first_moments_of(model: nn.Module, inner: torch.optim.Optimizer) -> Tensor:
    found: list[Tensor] = []
    for each in model.parameters():
        names = ("exp_avg", "exp_avg_sq") if len(moments_of(inner.state[each])) == 2 else ("momentum_buffer",)
        state = {name: torch.zeros(each.shape) for name in names}
        fill(state, sources_of(inner.state[each]), each, Noise("cpu"))
        found.append(state[names[0]].flatten())
    return torch.cat(found)


def distance(ours: Tensor, right: Tensor) -> float:
    return float((ours - right).norm() / right.norm())
