"""The mechanism of DP-SGD (arXiv 1607.00133): the gradient of each record, clipped, and their noisy sum.

    gradient = (sum over the batch of  g_i x min(1, C / |g_i|)  +  noise of deviation z C) / expected batch

Each record has a forward and a backward pass of its own. So no record can change another's gradient: not through
attention or a router, and not through padding or the rounding of 16-bit products. It also works with every layer, with
4-bit weights and with activation checkpointing. Only trained parameters get gradients: of an adapter, its factors.

The divisor is the expected batch, a constant: the size that was drawn is private.

Shapes: a record has T tokens (peers.data.masks); gradients are flat, with N elements.
"""

import secrets
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from peers.privacy.examples import Tokens
from peers.privacy.keystream import Keystream
from swarm.errors import ModelError

_ROUNDING = 1 - 2.0**-16
"""Clipped norms stay this far below the bound, so that float32's rounding cannot lift a norm above the bound."""
_BLOCK = 128
"""Squares summed in float32. In any order of additions, their norm is off by less than a third of that distance."""
_CHECKED_TOKENS = 9
_SEED_BITS = 63


class PerSample:
    """The gradients of a model on single records."""

    def __init__(self, model: nn.Module, loss: Callable[[Any, Tensor], Tensor]) -> None:
        """`loss` is the mean loss of the model on tokens [1, T]."""
        self._model = model
        self._loss = loss
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.elements = sum(parameter.numel() for parameter in self._parameters)

    def require_stateless_passes(self) -> None:
        """Raises ModelError if a pass changes a buffer, as batch norm does: it would carry a record to the next one."""
        self.example_gradient(np.arange(_CHECKED_TOKENS))  # LongRoPE sets its buffer anew for each length
        before = {name: buffer.clone() for name, buffer in self._model.named_buffers()}
        self.example_gradient(np.arange(_CHECKED_TOKENS) + _CHECKED_TOKENS)
        for name, buffer in self._model.named_buffers():
            if name not in before or not torch.equal(buffer, before[name]):
                raise ModelError(f'privacy = "dp" cannot train this model: no noise protects its buffer {name}')

    def example_gradient(self, tokens_T: Tokens) -> Tensor:
        """The gradient of one record's mean loss, float32 [N]."""
        # From one known seed, a record would shift the dropout of all later ones, and so move the sum beyond the bound.
        torch.manual_seed(secrets.randbits(_SEED_BITS))
        loss = self._loss(self._model, torch.from_numpy(tokens_T[None]).to(self._parameters[0].device))
        gradients = torch.autograd.grad(loss, self._parameters, materialize_grads=True)
        return torch.cat([gradient.flatten() for gradient in gradients]).float()

    def clipped_sum(self, batch: Iterable[Tokens], max_norm: float) -> NDArray[np.float32]:
        """The sum of the records' gradients, each clipped to an L2 norm of `max_norm`; float32 [N].

        A record whose gradient, or its square, is not finite counts as zero. So does one with a single token.
        """
        total_N = torch.zeros(self.elements, device=self._parameters[0].device)
        for tokens_T in batch:
            if len(tokens_T) > 1:
                _add_clipped(total_N, self.example_gradient(tokens_T), max_norm * _ROUNDING)
        return total_N.cpu().numpy()

    def set_gradient(self, gradient_N: NDArray[np.float32]) -> None:
        """Stores this gradient in the model's parameters, where an optimizer reads it."""
        pieces = torch.from_numpy(gradient_N).split([parameter.numel() for parameter in self._parameters])
        for parameter, piece in zip(self._parameters, pieces, strict=True):
            parameter.grad = piece.view_as(parameter).to(parameter.device)


def noisy_mean(
    per_sample: PerSample,
    batch: Iterable[Tokens],
    *,
    max_norm: float,
    noise_multiplier: float,
    expected_batch: int,
    stream: Keystream,
) -> NDArray[np.float32]:
    """One step's private gradient, float32 [N]. Every batch gets noise, even an empty one."""
    sum_N = per_sample.clipped_sum(batch, max_norm)
    return stream.add_noise(sum_N, noise_multiplier * max_norm) / np.float32(expected_batch)


def _add_clipped(total_N: Tensor, gradient_N: Tensor, max_norm: float) -> None:
    """The device sums only short blocks of the norm: it may have no float64."""
    whole = len(gradient_N) // _BLOCK * _BLOCK
    blocks = torch.cat([gradient_N[:whole].view(-1, _BLOCK).norm(dim=1), gradient_N[whole:]])
    norm = blocks.cpu().double().norm()
    if norm.isfinite():
        total_N.add_(gradient_N, alpha=max_norm / max(max_norm, float(norm)))
