"""The inner optimizer of a lean model: the lean AdamW and Muon for matrices, and torch's AdamW for vectors."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from peers.training.lean.adamw import LeanAdamW
from peers.training.lean.muon import LeanMuon
from peers.training.lean.stepping import Stepping, TensorWork, piece_elements, state_of, work_through
from peers.training.lean.weights import is_corrected
from peers.training.side_by_side import SideBySide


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
