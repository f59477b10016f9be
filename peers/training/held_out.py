"""Measures the loss of every new Shared Base on text that the trainer never trains on.

That takes at most a hundredth of a round's computing, except in runs with few and small steps.

Shapes: H sequences of L tokens each, plus the token to predict.
"""

from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from peers.machine.device import DTYPES, Device
from peers.models.loss import Loss
from swarm.charter.manifest import Training

_SHARE = 0.03
"""Share of a round's sequences: a forward pass costs a third of a step."""
_LEAST = 4
_AT_ONCE = 4
"""Without gradients, so many sequences take less memory than one in a step."""


class HeldOutText:
    """A fixed set of held-out sequences."""

    def __init__(self, tokens_HL: NDArray[Any], loss: Loss, device: Device, training: Training) -> None:
        wanted = max(_LEAST, int(_SHARE * training.round_steps * training.batch_size))
        every = max(1, len(tokens_HL) // wanted)
        self._tokens_HL = torch.from_numpy(tokens_HL[::every][:wanted])
        self._loss = loss
        self._device = device

    def loss_of(self, model: Any) -> Tensor | None:
        """Mean nats a token []; None if there is too little text to hold any out."""
        if not len(self._tokens_HL):
            return None
        total = torch.zeros((), device=self._device.kind)
        precision = self._device.precision
        was_training = model.training
        model.eval()
        try:
            with (
                torch.no_grad(),
                torch.autocast(self._device.kind, dtype=DTYPES[precision], enabled=precision != "fp32"),
            ):
                for piece_hL in self._tokens_HL.split(_AT_ONCE):
                    total += self._loss(model, piece_hL.to(self._device.kind)).float() * len(piece_hL)
        finally:
            model.train(was_training)
        return total / len(self._tokens_HL)
