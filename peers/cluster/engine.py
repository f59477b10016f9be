"""Presents a job's model and optimizers to `job.Gateway`. A stack with other tensors overrides `Engine.layers`.

The *job* is a cluster's training job, and the *gateway* is the Tapestry peer that represents it in a run. To obey the
gateway, `job.Gateway` must read and change the weights, set the learning rate, and compute losses. It does all that
through an `Engine`, on every rank at once. The gateway knows tensors by their names in a Hugging Face checkpoint.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from .boxes import local_shard

_BLOCK_PREFIX = re.compile(r".*?\b\d+\.")
"""Matches a tensor's name up to the number of its block, such as "model.layers.3."."""


class Layer(NamedTuple):
    """A group of tensors that are converted together. All ranks that have it call its functions at the same time."""

    read: Callable[[], dict[str, Tensor]]
    """Returns this rank's tensors as the Hugging Face checkpoint has them. A tied tensor's names share one object."""
    trained: set[str]
    """The names of the tensors that the job trains."""
    write: Callable[[dict[str, Tensor]], None] | None = None
    """Takes the tensors back after they were changed in place. It is not needed if they are views of the weights."""


class Engine:
    """A model whose state dict has the checkpoint's names. Under pipeline parallelism, pass this rank's stages.

    Create it before the optimizers load a checkpoint, whose weight decay and momentum the run may have lowered.

    Args:
        token_losses: Takes L + 1 tokens in a vector on the CPU, and returns the losses of the last L, in nats.
        held_out: Returns the mean loss of each piece of the job's held-out text. Both functions run on all ranks, in
            evaluation mode and without gradients, and rank 0's result counts.
        precision: The lowest precision in the forward pass, which sets the tolerance of the gateway's loss check.
    """

    def __init__(
        self,
        model: nn.Module | Iterable[nn.Module],
        optimizer: Optimizer | Iterable[Optimizer],
        *,
        token_losses: Callable[[Tensor], Tensor | Sequence[float]] | None = None,
        held_out: Callable[[], Tensor | Sequence[float]] | None = None,
        precision: Literal["float32", "bfloat16"] = "float32",
    ) -> None:
        self.parts = nn.ModuleList([model] if isinstance(model, nn.Module) else model)
        self.optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer)
        self.token_losses = token_losses
        self.held_out = held_out
        self.precision = precision
        self._own_settings = [dict(group) for group in self._param_groups()]
        """The job's own settings of each parameter group, before the run has changed any."""
        self.uses_only_adam = bool(self._own_settings) and all(map(_is_like_adam, self._own_settings))
        self._stash: list[Tensor] | None = None

    def layers(self) -> dict[str, Layer]:
        """Return this rank's layers, under names that mean the same on all ranks."""
        by_block: dict[str, dict[str, Tensor]] = defaultdict(dict)
        for part in self.parts:
            for name, tensor in part.state_dict(keep_vars=True).items():
                if isinstance(tensor, Tensor):
                    prefix = _BLOCK_PREFIX.match(name)
                    by_block[prefix[0] if prefix else ""][name] = tensor

        layers: dict[str, Layer] = {}
        for key, tensors in by_block.items():
            trained = {name for name, tensor in tensors.items() if tensor.requires_grad}
            layers[key] = Layer(tensors.copy, trained)
        return layers

    def settle(self) -> None:
        """Prepare for work on the weights. FSDP may have kept gathered copies, which would hide a change."""
        for module in self.parts.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def tune(self, rate: float, weight_decay_share: float, lag: float | None) -> None:
        """Set the next step's learning rate, and apply the run's limits to the job's own settings.

        Args:
            weight_decay_share: The factor for the job's own weight decay.
            lag: The maximum number of steps by which momentum may delay a gradient. None and 0 set no limit.
        """
        for group, own_settings in zip(self._param_groups(), self._own_settings, strict=True):
            group["lr"] = rate
            if "weight_decay" in own_settings:
                group["weight_decay"] = weight_decay_share * own_settings["weight_decay"]

            # AdamW's momentum b lags by b / (1 - b) steps. Muon's is Nesterov's, and lags by b * b / (1 - b). The two
            # limits below are these equations solved for b.
            if "betas" in own_settings:
                max_beta = lag / (1 + lag) if lag else 1
                group["betas"] = (min(own_settings["betas"][0], max_beta), *own_settings["betas"][1:])
            elif "momentum" in own_settings:
                max_momentum = (math.sqrt(lag * (lag + 4)) - lag) / 2 if lag else 1
                group["momentum"] = min(own_settings["momentum"], max_momentum)

    def reset(self) -> None:
        """Forget the optimizers' states."""
        for optimizer in self.optimizers:
            optimizer.state.clear()

    def stash(self) -> None:
        """Copy this rank's shards to the host's memory."""
        self._stash = [shard.to("cpu", copy=True) for shard in self._shards()]

    def restore(self) -> None:
        """Copy the stashed shards back into the model."""
        if self._stash is None:
            raise ValueError("nothing is stashed")
        for shard, stashed in zip(self._shards(), self._stash, strict=True):
            shard.copy_(stashed)
        self._stash = None

    def score(self, tokens: Sequence[int] | None) -> list[float]:
        """Return the losses of these tokens, or of the held-out text if `tokens` is None."""
        was_training = {module: module.training for module in self.parts.modules()}
        self.parts.eval()
        try:
            if tokens is not None and self.token_losses is not None:
                return list(map(float, self.token_losses(torch.tensor(tokens))))
            if tokens is None and self.held_out is not None:
                return list(map(float, self.held_out()))
            raise ValueError(f"pass {'held_out' if tokens is None else 'token_losses'} to the job's Engine")
        finally:
            for module, training in was_training.items():
                module.training = training
            self.settle()

    def _param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def _shards(self) -> list[Tensor]:
        return [local_shard(tensor) for tensor in (*self.parts.parameters(), *self.parts.buffers())]


def _is_like_adam(group: dict[str, Any]) -> bool:
    """Return whether a parameter group belongs to a variant of Adam. Muon's has `momentum` in place of `betas`."""
    return "betas" in group and "eps" in group
