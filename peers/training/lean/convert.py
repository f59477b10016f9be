"""Takes a running trainer's weights and optimizer state to a lower rung, although its device may be full."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from peers.training.lean.adamw import LeanAdamW
from peers.training.lean.moments import new_state
from peers.training.lean.muon import LeanMuon
from peers.training.lean.optimizer import LeanOptimizer
from peers.training.lean.rounding import Noise
from peers.training.lean.weights import is_matrix, make_lean
from peers.training.state.forms import fill, is_lean_state, moments_of, sources_of


def step_down(
    model: nn.Module, inner: torch.optim.Optimizer, make_inner: Callable[[], torch.optim.Optimizer], kind: str
) -> LeanOptimizer:
    """Makes a float32 or lean model and its optimizer's state lean, on a device of this kind. Gradients are dropped.

    The states go to host memory first, which makes room for converting the weights. If memory runs out all the same,
    call it again: until it has returned, `inner` must not step.

    Args:
        make_inner: makes the lean model's optimizer.

    Returns:
        That optimizer. It has the rates of `inner`, and its very `state` and `param_groups`, which others may hold.
    """
    model.zero_grad(set_to_none=True)
    noise = Noise("cpu")
    for parameter in [each for each, state in inner.state.items() if state]:
        if is_matrix(parameter) and not is_lean_state(inner.state[parameter]):
            inner.state[parameter] = _lean_on_host(inner.state[parameter], parameter, noise)
    make_lean(model, kind)
    new = make_inner()
    assert isinstance(new, LeanOptimizer), "the model is lean"
    for parameter, state in inner.state.items():
        if is_lean_state(state):
            for key in [key for key, each in state.items() if isinstance(each, Tensor)]:
                state[key] = state[key].to(kind)
            new.state[parameter] = state
    new.make_states()
    for parameter, state in inner.state.items():
        if state and not is_lean_state(state):
            fill(new.state[parameter], sources_of(state), parameter, noise)
    new.take_place_of(inner)
    return new


def _lean_on_host(state: dict[str, Any], parameter: Tensor, noise: Noise) -> dict[str, Any]:
    names = LeanAdamW.MOMENTS if len(moments_of(state)) == 2 else LeanMuon.MOMENTS
    made = new_state(parameter, names, torch.device("cpu"))
    fill(made, sources_of(state), parameter, noise)
    return made
