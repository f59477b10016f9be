"""Adds up a part's gradients on the device, and keeps a batch's in host memory, as the parameters' `grad`."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from peers.training.copies import Copies
from peers.training.lean.gradients import GradientSums
from peers.training.streamed.parts import Part


class Sums:
    """A part's weights on the device, and the float32 sums of their gradients."""

    def __init__(self, weights: list[Tensor]) -> None:
        self.weights = weights
        self.totals: dict[int, Tensor] = {}
        """By the weight's place, for those that got a gradient."""

    def take(self) -> None:
        """Moves the gradients of one backward pass into the sums."""
        for place, weight in enumerate(self.weights):
            if weight.grad is not None:
                total = self.totals.get(place)
                self.totals[place] = weight.grad.float().contiguous() if total is None else total.add_(weight.grad)
                weight.grad = None


class Gradients:
    """The gradients of one batch."""

    def __init__(self, parameters: Sequence[Tensor], copies: Copies, rounded: GradientSums) -> None:
        make_gradients(parameters)
        self._without = {id(each): each for each in parameters}
        self._copies = copies
        self._rounded = rounded

    def add(self, part: Part, sums: Sums) -> None:
        """Sends a part's sums to the host, and empties them. A tied weight comes twice, and all come each passage."""
        while sums.totals:
            place, total = sums.totals.popitem()
            parameter = part.parameters[place]
            assert parameter.grad is not None
            if self._without.pop(id(parameter), None) is not None:
                whole = total.to(parameter.dtype)
            else:
                (whole,) = self._copies.upload([parameter.grad]).wait()
                if whole.dtype == total.dtype:
                    whole += total
                else:
                    self._rounded.add(whole, total)
            self._copies.download(whole, parameter.grad)

    def end(self) -> None:
        """Leaves a parameter that no loss depends on without a gradient, as autograd does."""
        for parameter in self._without.values():
            parameter.grad = None


def make_gradients(parameters: Iterable[Tensor]) -> None:
    """Gives parameters memory for a gradient. It serves all steps until a base is scored: fresh pages are slow."""
    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.empty_like(parameter)
