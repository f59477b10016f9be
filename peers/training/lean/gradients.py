"""Adds up the bfloat16 gradients of many micro-batches.

A sum that is rounded to nearest loses terms below 1/512 of itself, so in a long batch it stops growing. Stochastic
rounding loses nothing on average, but takes six operations instead of one. So it begins only after `PLAIN_TERMS`.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager

import torch
from torch import Tensor

from peers.machine.accelerator import Device
from peers.training.lean.rounding import Noise, write_bfloat16
from peers.training.lean.stepping import piece_elements

PLAIN_TERMS = 64


class GradientSums:
    """Sums on one device."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._noise = Noise(device.kind)
        self._added = 0

    def add(self, total: Tensor, more: Tensor) -> None:
        """Adds to a contiguous bfloat16 tensor, with stochastic rounding."""
        elements = piece_elements(self._device)
        for sums, terms in zip(total.view(-1).split(elements), more.reshape(-1).split(elements), strict=True):
            self._added += 1
            write_bfloat16(sums, sums.float().add_(terms), self._noise.like(sums, (self._added,)))

    @contextmanager
    def adding(self, parameters: Iterable[Tensor], terms: int) -> Generator[None]:
        """The context of a backward pass that adds to gradients which are sums of so many terms."""
        found = parameters if terms >= PLAIN_TERMS else ()
        totals = {each: each.grad for each in found if each.grad is not None and each.dtype == torch.bfloat16}

        def take(parameter: Tensor) -> None:
            assert parameter.grad is not None
            self.add(totals[parameter], parameter.grad)
            parameter.grad = None

        hooks = [each.register_post_accumulate_grad_hook(take) for each in totals]
        try:
            for parameter in totals:
                parameter.grad = None
            yield
        finally:
            for hook, (parameter, total) in zip(hooks, totals.items(), strict=True):
                hook.remove()
                parameter.grad = total
