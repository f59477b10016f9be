"""The inner optimizer of a lean model: the lean AdamW and Muon for matrices, and torch's AdamW for vectors.

`step_down` takes a running trainer's weights and optimizer state to this form, although its device may be full.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from peers.training.lean.adamw import LeanAdamW
from peers.training.lean.moments import new_state
from peers.training.lean.muon import LeanMuon
from peers.training.lean.rounding import Noise
from peers.training.lean.stepping import Stepping, TensorWork, piece_elements, state_of, work_through
from peers.training.lean.weights import is_corrected, is_matrix, make_lean
from peers.training.side_by_side import SideBySide
from peers.training.state.forms import fill, is_lean_state, moments_of, sources_of


class LeanOptimizer(SideBySide):
    """Matrices are stepped on one device, wherever they lie. Vectors are stepped where they lie."""

    def __init__(self, parts: Sequence[torch.optim.Optimizer], stepping: Stepping) -> None:
        super().__init__(parts)
        self._stepping = stepping

    def make_states(self) -> None:
        """Allocates the missing states, each beside its parameter."""
        for part in self._parts:
            for group in part.param_groups:
                for parameter in (each for each in group["params"] if each.requires_grad and not self.state.get(each)):
                    if isinstance(part, LeanAdamW | LeanMuon):
                        state_of(self, parameter, part.MOMENTS)
                    else:  # as torch's AdamW would in its first step
                        step = torch.zeros((), device=parameter.device if group["fused"] else "cpu")
                        moments = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
                        self.state[parameter] = {"step": step} | moments

    def take_place_of(self, old: torch.optim.Optimizer) -> None:
        """Takes over another optimizer's rates, and puts its own states and groups into that one's containers."""
        rates = {each: group["lr"] for group in old.param_groups for each in group["params"]}
        for group in self.param_groups:
            group["lr"] = rates[group["params"][0]]
        old.state.update(self.state)
        old.param_groups[:] = self.param_groups
        self.state, self.param_groups = old.state, old.param_groups
        self._share()

    def gradient_norm(self) -> Tensor:
        """The float32 norm [] of all gradients, on the device that computes."""
        device = self._stepping.device
        norms = [torch.zeros((), device=device.kind)]

        def add(piece: Tensor) -> None:
            norms.append(torch.linalg.vector_norm(piece, dtype=torch.float32))

        whole = (gradient.reshape(-1) for gradient, _ in self._gradients())
        pieces = (TensorWork(add, [part]) for each in whole for part in each.split(piece_elements(device)))
        work_through(pieces, self._stepping.copies)
        return torch.linalg.vector_norm(torch.stack(norms))

    def step_with(self, factor: Tensor) -> None:
        """Steps with the gradients times a factor [], which lies on the device that computes."""
        if of_vectors := [gradient for gradient, is_matrix in self._gradients() if not is_matrix]:
            torch._foreach_mul_(of_vectors, factor.to(of_vectors[0].device))  # pyright: ignore
        self._stepping.factor = factor
        try:
            self.step()
        finally:
            self._stepping.factor = None

    def _gradients(self) -> Iterator[tuple[Tensor, bool]]:
        parameters = (each for group in self.param_groups for each in group["params"])
        return ((each.grad, is_corrected(each)) for each in parameters if each.grad is not None)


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
