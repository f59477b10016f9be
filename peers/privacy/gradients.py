"""The mechanism of DP-SGD (arXiv 1607.00133): it clips each example's gradient, sums them, and adds noise.

    gradient = (sum over the batch of  g_i x min(1, C / |g_i|)  +  noise of deviation z C) / expected batch

Here g_i is the gradient of example i, C is `max_norm`, and z is `noise_multiplier`.

Each example has its own forward and backward pass, so none can change another's gradient: not through attention or a
router, and not through padding or the rounding of 16-bit products. This also works with every layer, with 4-bit weights
and with activation checkpointing. Only trained parameters get gradients, which for a LoRA adapter are its matrices.

The divisor is the expected batch size, a constant, because the size that was drawn is private.

Shapes: an example has T tokens (`peers.data.masks`); gradients are flat, with N elements.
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

_CLIP_MARGIN = 1 - 2.0**-16
"""Gradients are clipped to this share of the bound, so that float32's rounding cannot lift a norm above the bound."""
_NORM_BLOCK = 128
"""The number of squares summed in float32. In any order, their norm is off by less than a third of the margin."""
_TRIAL_TOKENS = 9
_SEED_BITS = 63


class PerSample:
    """Computes a model's gradients on single examples."""

    def __init__(self, model: nn.Module, loss: Callable[[Any, Tensor], Tensor]) -> None:
        """`loss` returns the mean loss of the model on tokens [1, T]."""
        self._model = model
        self._loss = loss
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.elements = sum(parameter.numel() for parameter in self._parameters)

    def require_stateless_passes(self) -> None:
        """Check that a pass changes no buffer, which would carry an example to the next one, as batch norm does.

        Raises:
            ModelError: A pass changes a buffer.
        """
        # LongRoPE sets its buffer anew for each length, so buffers are compared between two passes of equal length.
        self.example_gradient(np.arange(_TRIAL_TOKENS))
        before = {name: buffer.clone() for name, buffer in self._model.named_buffers()}
        self.example_gradient(np.arange(_TRIAL_TOKENS) + _TRIAL_TOKENS)

        for name, buffer in self._model.named_buffers():
            if name not in before or not torch.equal(buffer, before[name]):
                raise ModelError(f'privacy = "dp" cannot train this model: no noise protects its buffer {name}')

    def example_gradient(self, tokens_T: Tokens) -> Tensor:
        """Return the gradient of one example's mean loss, as float32 [N]."""
        # With one known seed for all, an example would shift the dropout of all later ones, and so move the sum by more
        # than the bound.
        torch.manual_seed(secrets.randbits(_SEED_BITS))
        loss = self._loss(self._model, torch.from_numpy(tokens_T[None]).to(self._parameters[0].device))
        gradients = torch.autograd.grad(loss, self._parameters, materialize_grads=True)
        return torch.cat([gradient.flatten() for gradient in gradients]).float()

    def clipped_sum(self, batch: Iterable[Tokens], max_norm: float) -> NDArray[np.float32]:
        """Return the sum of the examples' gradients, each clipped to an L2 norm of `max_norm`, as float32 [N].

        An example whose gradient, or its square, is not finite counts as zero. So does one with a single token.
        """
        total_N = torch.zeros(self.elements, device=self._parameters[0].device)
        for tokens_T in batch:
            if len(tokens_T) > 1:
                _add_clipped(total_N, self.example_gradient(tokens_T), max_norm * _CLIP_MARGIN)
        return total_N.cpu().numpy()

    def set_gradient(self, gradient_N: NDArray[np.float32]) -> None:
        """Store a flat gradient in the model's parameters, where an optimizer reads it."""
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
    """Return one step's private gradient, as float32 [N]. Every batch gets noise, even an empty one."""
    sum_N = per_sample.clipped_sum(batch, max_norm)
    return stream.add_noise(sum_N, noise_multiplier * max_norm) / np.float32(expected_batch)


def _add_clipped(total_N: Tensor, gradient_N: Tensor, max_norm: float) -> None:
    """Add a gradient, scaled down to `max_norm` if it is longer, to the total. One that is not finite is dropped."""
    # The device may have no float64, so it computes only the norms of short blocks, and the CPU combines them.
    blocked_elements = len(gradient_N) // _NORM_BLOCK * _NORM_BLOCK
    block_norms = gradient_N[:blocked_elements].view(-1, _NORM_BLOCK).norm(dim=1)
    norm = torch.cat([block_norms, gradient_N[blocked_elements:]]).cpu().double().norm()
    if norm.isfinite():
        total_N.add_(gradient_N, alpha=max_norm / max(max_norm, float(norm)))
