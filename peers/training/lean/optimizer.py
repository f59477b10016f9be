"""The inner optimizer of a lean model: the lean AdamW and Muon for matrices, and torch's AdamW for vectors.

The lean AdamW has the arithmetic of `torch.optim.AdamW`, for corrected bfloat16 weights with 8-bit moments. `step_down`
takes a running trainer's weights and optimizer state to this form, although its device may be full.

Shapes: B blocks of K values (moments.py).
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from peers.training.combined_optimizer import CombinedOptimizer
from peers.training.lean.moments import Moment, new_state, read_adamw, write_adamw
from peers.training.lean.muon import LeanMuon
from peers.training.lean.rounding import Noise, Seed
from peers.training.lean.stepping import PieceStepper, TensorWork, block_views, piece_elements, process_pieces, state_of
from peers.training.lean.weights import is_corrected, is_matrix, make_lean
from peers.training.state.forms import fill, is_lean_state, moments_of, sources_of

_EPSILON = 1e-8


class LeanAdamW(torch.optim.Optimizer):
    """Parameters without a gradient are skipped."""

    MOMENTS = ("ratio", "root")

    def __init__(self, groups: list[dict[str, Any]], stepping: PieceStepper, *, lr: float, betas: tuple[float, float]):
        """Each group names its `weight_decay`."""
        super().__init__(groups, {"lr": lr, "betas": betas})
        self._stepping = stepping

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            process_pieces(self._pieces(), self._stepping.copies)
        return loss

    def _pieces(self) -> Iterator[TensorWork]:
        found = ((group, parameter) for group in self.param_groups for parameter in group["params"])
        for number, (group, parameter) in enumerate(found):
            if parameter.grad is None:
                continue
            state = state_of(self, parameter, self.MOMENTS)
            state["step"] += 1
            gradient_BK, *weights = block_views(parameter)
            changed = (*weights, *Moment.of(state, "ratio"), *Moment.of(state, "root"))
            for part in self._stepping.parts(gradient_BK):
                work = partial(self._step_piece, group, state["step"], (state["step"], number, part.start))
                yield TensorWork(work, [gradient_BK[part]], [each[part] for each in changed])

    def _step_piece(self, group: dict[str, Any], step: int, seed: Seed, stored_BK: Tensor, *changed: Tensor) -> None:
        stepping, (beta1, beta2), lr = self._stepping, group["betas"], group["lr"]
        weights, ratio, root = (changed[0], changed[1]), Moment(*changed[2:4]), Moment(*changed[4:])
        gradient_BK = stepping.gradient(stored_BK)
        mean_BK, square_BK = read_adamw(ratio, root)
        mean_BK.lerp_(gradient_BK, 1 - beta1)
        root_BK = square_BK.mul_(beta2).addcmul_(gradient_BK, gradient_BK, value=1 - beta2).sqrt_()
        unbiased = math.sqrt(1 - beta2**step)
        step_BK = torch.div(mean_BK, torch.add(root_BK, _EPSILON * unbiased, out=gradient_BK), out=gradient_BK)
        stepping.change(weights, 1 - lr * group["weight_decay"], step_BK, lr * unbiased / (1 - beta1**step), seed)
        noises = stepping.noise.like(mean_BK, (*seed, 1)), stepping.noise.like(mean_BK, (*seed, 2))
        write_adamw(ratio, root, mean_BK, root_BK, noises)


class LeanOptimizer(CombinedOptimizer):
    """Matrices are stepped on one device, wherever they lie. Vectors are stepped where they lie."""

    def __init__(self, parts: Sequence[torch.optim.Optimizer], stepping: PieceStepper) -> None:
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
        process_pieces(pieces, self._stepping.copies)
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
            names = LeanAdamW.MOMENTS if len(moments_of(inner.state[parameter])) == 2 else LeanMuon.MOMENTS
            on_host = new_state(parameter, names, torch.device("cpu"))
            fill(on_host, sources_of(inner.state[parameter]), parameter, noise)
            inner.state[parameter] = on_host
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
