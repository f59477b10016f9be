"""The inner optimizer of a lean model: the lean AdamW and Muon for matrices, and torch's AdamW for vectors.

A *lean* model stores its matrices as *corrected* weights, which are bfloat16 values with one more byte of precision in
a second tensor. The lean AdamW has the arithmetic of `torch.optim.AdamW` for such weights, and keeps its moments in 8
bits. `step_down` takes a running trainer's weights and optimizer state to this form, although its device may be full.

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
    """AdamW for the matrices of a lean model. Parameters without a gradient are skipped."""

    MOMENTS = ("ratio", "root")

    def __init__(self, groups: list[dict[str, Any]], stepper: PieceStepper, *, lr: float, betas: tuple[float, float]):
        """Each of `groups` must have its own `weight_decay`."""
        super().__init__(groups, {"lr": lr, "betas": betas})
        self._stepper = stepper

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            process_pieces(self._pieces(), self._stepper.copies)
        return loss

    def _pieces(self) -> Iterator[TensorWork]:
        """Yield the work of one step, piece by piece."""
        parameters = ((group, parameter) for group in self.param_groups for parameter in group["params"])
        for number, (group, parameter) in enumerate(parameters):
            if parameter.grad is None:
                continue
            state = state_of(self, parameter, self.MOMENTS)
            state["step"] += 1

            gradient_BK, rounded_BK, correction_BK = block_views(parameter)
            changed = (rounded_BK, correction_BK, *Moment.of(state, "ratio"), *Moment.of(state, "root"))
            for part in self._stepper.piece_slices(gradient_BK):
                seed = (state["step"], number, part.start)
                work = partial(self._step_piece, group, state["step"], seed)
                yield TensorWork(work, [gradient_BK[part]], [tensor[part] for tensor in changed])

    def _step_piece(self, group: dict[str, Any], step: int, seed: Seed, stored_BK: Tensor, *changed: Tensor) -> None:
        """Step one piece, given its stored gradient and the tensors that `_pieces` lists as changed."""
        rounded_BK, correction_BK, ratio_codes, ratio_scales, root_codes, root_scales = changed
        ratio = Moment(ratio_codes, ratio_scales)
        root = Moment(root_codes, root_scales)
        beta1, beta2 = group["betas"]
        lr = group["lr"]

        gradient_BK = self._stepper.gradient(stored_BK)
        mean_BK, square_BK = read_adamw(ratio, root)
        mean_BK.lerp_(gradient_BK, 1 - beta1)
        root_BK = square_BK.mul_(beta2).addcmul_(gradient_BK, gradient_BK, value=1 - beta2).sqrt_()

        # Both bias corrections are folded into scalars, and the step reuses the gradient's memory.
        root_correction = math.sqrt(1 - beta2**step)
        denominator_BK = torch.add(root_BK, _EPSILON * root_correction, out=gradient_BK)
        step_BK = torch.div(mean_BK, denominator_BK, out=gradient_BK)
        rate = lr * root_correction / (1 - beta1**step)
        decay_factor = 1 - lr * group["weight_decay"]
        self._stepper.update_weights((rounded_BK, correction_BK), decay_factor, step_BK, rate, seed)

        noise = self._stepper.noise
        noises = (noise.like(mean_BK, (*seed, 1)), noise.like(mean_BK, (*seed, 2)))
        write_adamw(ratio, root, mean_BK, root_BK, noises)


class LeanOptimizer(CombinedOptimizer):
    """All optimizers of a lean model. Matrices are stepped on the compute device, and vectors where they are stored."""

    def __init__(self, parts: Sequence[torch.optim.Optimizer], stepper: PieceStepper) -> None:
        super().__init__(parts)
        self._stepper = stepper

    def make_states(self) -> None:
        """Allocate the missing states, each on its parameter's device."""
        for part in self._parts:
            for group in part.param_groups:
                for parameter in group["params"]:
                    if not parameter.requires_grad or self.state.get(parameter):
                        continue
                    if isinstance(part, LeanAdamW | LeanMuon):
                        state_of(self, parameter, part.MOMENTS)
                    else:
                        self.state[parameter] = _new_torch_adamw_state(parameter, is_fused=group["fused"])

    def take_place_of(self, old: torch.optim.Optimizer) -> None:
        """Take over another optimizer's rates, and put this one's states and groups into the other's containers."""
        rates = {parameter: group["lr"] for group in old.param_groups for parameter in group["params"]}
        for group in self.param_groups:
            group["lr"] = rates[group["params"][0]]

        old.state.update(self.state)
        old.param_groups[:] = self.param_groups
        self.state = old.state
        self.param_groups = old.param_groups
        self._share_with_parts()

    def gradient_norm(self) -> Tensor:
        """Return the float32 norm [] of all gradients, on the compute device."""
        device = self._stepper.device
        norms = [torch.zeros((), device=device.kind)]

        def add_norm(piece: Tensor) -> None:
            norms.append(torch.linalg.vector_norm(piece, dtype=torch.float32))

        def pieces() -> Iterator[TensorWork]:
            for gradient, _ in self._gradients():
                for piece in gradient.reshape(-1).split(piece_elements(device)):
                    yield TensorWork(add_norm, [piece])

        process_pieces(pieces(), self._stepper.copies)
        return torch.linalg.vector_norm(torch.stack(norms))

    def step_with(self, factor: Tensor) -> None:
        """Step with the gradients times `factor` [], which is on the compute device."""
        vector_gradients = [gradient for gradient, is_matrix in self._gradients() if not is_matrix]
        if vector_gradients:
            torch._foreach_mul_(vector_gradients, factor.to(vector_gradients[0].device))  # pyright: ignore

        self._stepper.factor = factor
        try:
            self.step()
        finally:
            self._stepper.factor = None

    def _gradients(self) -> Iterator[tuple[Tensor, bool]]:
        """Yield each gradient, and whether it belongs to a corrected matrix."""
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    yield parameter.grad, is_corrected(parameter)


def _new_torch_adamw_state(parameter: Tensor, *, is_fused: bool) -> dict[str, Tensor]:
    """Return the state that torch's AdamW would allocate in its first step."""
    return {
        "step": torch.zeros((), device=parameter.device if is_fused else "cpu"),
        "exp_avg": torch.zeros_like(parameter),
        "exp_avg_sq": torch.zeros_like(parameter),
    }


def step_down(
    model: nn.Module, inner: torch.optim.Optimizer, make_inner: Callable[[], torch.optim.Optimizer], kind: str
) -> LeanOptimizer:
    """Make a float32 or lean model and its optimizer's state lean, on a device of this kind. Gradients are dropped.

    If memory runs out, call this again. Until it has returned, `inner` must not step.

    Args:
        make_inner: Builds the lean model's optimizer.

    Returns:
        That optimizer. It has the rates of `inner`, and the same `state` and `param_groups` objects, because other code
        may hold references to them.
    """
    model.zero_grad(set_to_none=True)
    noise = Noise("cpu")

    # The matrices' states go to host memory first, which frees the memory for converting the weights.
    parameters_with_state = [parameter for parameter, state in inner.state.items() if state]
    for parameter in parameters_with_state:
        if is_matrix(parameter) and not is_lean_state(inner.state[parameter]):
            is_adamw = len(moments_of(inner.state[parameter])) == 2
            names = LeanAdamW.MOMENTS if is_adamw else LeanMuon.MOMENTS
            on_host = new_state(parameter, names, torch.device("cpu"))
            fill(on_host, sources_of(inner.state[parameter]), parameter, noise)
            inner.state[parameter] = on_host

    make_lean(model, kind)
    new = make_inner()
    assert isinstance(new, LeanOptimizer), "the model is lean"

    # The lean states move to where the weights are now.
    for parameter, state in inner.state.items():
        if is_lean_state(state):
            tensor_keys = [key for key, value in state.items() if isinstance(value, Tensor)]
            for key in tensor_keys:
                state[key] = state[key].to(kind)
            new.state[parameter] = state

    # The vectors' states are allocated anew and copied.
    new.make_states()
    for parameter, state in inner.state.items():
        if state and not is_lean_state(state):
            fill(new.state[parameter], sources_of(state), parameter, noise)

    new.take_place_of(inner)
    return new
