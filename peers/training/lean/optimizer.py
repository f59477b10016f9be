"""The inner optimizer of a lean model: the lean AdamW and Muon for matrices, and torch's AdamW for vectors."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from peers.training.lean.adamw import LeanAdamW
from peers.training.lean.muon import LeanMuon
from peers.training.lean.pieces import Piece, piece_elements, work_through
from peers.training.lean.stepping import Stepping, state_of
from peers.training.lean.weights import is_corrected
from peers.training.side_by_side import SideBySide


class LeanOptimizer(SideBySide):
    """Matrices are stepped on one device, wherever they lie. Vectors are stepped where they lie."""

    def __init__(self, parts: Sequence[torch.optim.Optimizer], stepping: Stepping) -> None:
        super().__init__(parts)
        self._stepping = stepping

    def make_states(self) -> None:
        """Allocates the missing states of the matrices, beside them. Those of vectors come with the first step."""
        for part in self._parts:
            if isinstance(part, LeanAdamW | LeanMuon):
                for parameter in (each for group in part.param_groups for each in group["params"]):
                    if parameter.requires_grad:
                        state_of(self, parameter, part.MOMENTS)

    def gradient_norm(self) -> Tensor:
        """The float32 norm [] of all gradients, on the device that computes."""
        device = self._stepping.device
        norms = [torch.zeros((), device=device.kind)]

        def add(piece: Tensor) -> None:
            norms.append(torch.linalg.vector_norm(piece, dtype=torch.float32))

        whole = (gradient.reshape(-1) for gradient, _ in self._gradients())
        work_through((Piece(add, [part]) for each in whole for part in each.split(piece_elements(device))), device)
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
