"""Takes a checksum of a loop's first batches, by which nodes notice peers that all train on the same sequence of them.

Many scripts fix their seed. Comparing updates would not reveal that, because peers start at different times.
There is no checksum if the model is compiled after `run.wrap`, and none is shared under secure aggregation or
differential privacy, or in a run with several regions.
"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from swarm.diloco.module_hooks import can_read_values, keep_out_of_copies

_STEPS = 3
_SAMPLED_VALUES = 4096
_CHECKSUM_BYTES = 4


class FirstBatches:
    """Watches the first inputs that a model gets with gradients, in each of a loop's first steps."""

    def __init__(self, model: nn.Module, run_id: str) -> None:
        self.checksum = 0
        """It is 0 until the steps are made, and stays so if no batches were seen. It differs from run to run."""
        self._run_id = run_id
        self._steps = 0
        self._digest_by_step: dict[int, bytes] = {}
        # Some loops, such as Lightning's and those of GANs, call only the model's parts.
        modules = (module for module in (model, *model.children()) if not isinstance(module, torch.jit.ScriptModule))
        self._hooks = [
            keep_out_of_copies(module.register_forward_pre_hook(self._on_inputs, with_kwargs=True))
            for module in modules
        ]

    def on_step(self) -> None:
        """Count a step, and compute the checksum after the last one that is watched."""
        self._steps += 1
        if self._steps != _STEPS:
            return
        self.close()
        digests = self._digest_by_step.values()
        # Inputs that never change, such as a grid of coordinates, say nothing about the data.
        if len(set(digests)) == _STEPS:
            digest = hashlib.sha256(self._run_id.encode() + b"".join(digests)).digest()
            self.checksum = int.from_bytes(digest[:_CHECKSUM_BYTES])

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _on_inputs(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not can_read_values() or self._steps in self._digest_by_step or not torch.is_grad_enabled():
            return

        digest = hashlib.sha256()
        for tensor in _tensors_in((args, kwargs)):
            with suppress(RuntimeError, TypeError):  # Sparse and nested tensors, for example, have no plain values.
                digest.update(_sample(tensor))
        self._digest_by_step[self._steps] = digest.digest()


def _tensors_in(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        container: Any = value  # pyright: ignore[reportUnknownVariableType]
        for item in container.values() if isinstance(value, Mapping) else container:
            yield from _tensors_in(item)


def _sample(tensor: Tensor) -> bytes:
    """Return evenly spaced values of a tensor."""
    values: Any = tensor.detach().flatten()
    # An odd stride does not keep hitting the same column, which may be padding.
    stride = values.numel() // _SAMPLED_VALUES | 1
    return repr(values[::stride].tolist()).encode()
