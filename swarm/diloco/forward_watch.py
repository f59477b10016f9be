"""Tells the changes that a model makes to its own weights from those that its loop makes, until the loop's first step.

Some layers adjust their weights in the forward pass. `nn.Embedding(max_norm=1)` rescales rows, a masked convolution
clears entries, and others initialise themselves from the first batch. That is part of training, whereas a change
between two forward passes may be a loaded checkpoint.

All weights are compared with the Shared Base before the first pass. Later passes compare only a sample of each tensor,
because a loop may make thousands of them before its first step.

A layer that initialises itself should see a batch before the run is founded, or every newcomer resets it.
"""

from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes  # pyright: ignore[reportPrivateUsage]

from swarm.diloco.local_model import LocalModel
from swarm.diloco.model_names import COMPILED
from swarm.diloco.module_hooks import can_read_values, keep_out_of_copies
from swarm.diloco.weight_guard import sample_size, sample_weights


class ForwardWatch:
    """Watches the forward passes of a model and of its parts, until `close`."""

    def __init__(self, model: LocalModel) -> None:
        self._model = model
        self._weights = [span for span in model.weights if isinstance(span.whole, nn.Parameter)]
        self.adjusted: set[str] = set()
        """The tensors that have changed during a forward pass."""
        self.edited: set[str] = set()
        """The tensors that have changed at any other time, as of the last `look_for_edits`."""
        self._last_sample: Tensor | None = None
        """None until the first forward pass."""
        self._outermost: nn.Module | None = None
        """The module that the loop has called, during that call."""

        modules = list(dict.fromkeys(_hookable_modules(model.module)))
        # The first and the last place also cover the model's own hooks, which may be what adjusts the weights.
        hooks = [module.register_forward_pre_hook(self._before_forward, prepend=True) for module in modules]
        hooks += [module.register_forward_hook(self._after_forward, always_call=True) for module in modules]
        self._hooks = [keep_out_of_copies(hook) for hook in hooks]

    def look_for_edits(self) -> None:
        """Add the changes since the last forward pass or base to `edited`."""
        if self._last_sample is None:
            self.edited.update(self._model.inner_steps.changed_tensors())
        else:
            self.edited |= self._take_sample()

    def accept(self) -> None:
        """Accept the current weights, which a new base has changed."""
        if self._last_sample is not None:
            self._take_sample()

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _before_forward(self, module: nn.Module, inputs: object) -> None:
        if not can_read_values() or self._outermost is not None or self._model.is_in_transition:
            return
        self._outermost = module
        # Selective activation checkpointing would fail on operations that only its second pass makes.
        with _disable_current_modes():
            self.look_for_edits()
            if self._last_sample is None:
                self._take_sample()

    def _after_forward(self, module: nn.Module, inputs: object, output: object) -> None:
        if not can_read_values() or module is not self._outermost:
            return
        self._outermost = None
        with _disable_current_modes():
            self.adjusted |= self._take_sample()

    def _take_sample(self) -> set[str]:
        """Take a new sample of the weights, and return the tensors in which it differs from the previous one."""
        previous = self._last_sample
        self._last_sample = sample_weights(self._weights).cpu()
        if previous is None or previous.equal(self._last_sample):
            return set()
        differences = (previous != self._last_sample).split([sample_size(span) for span in self._weights])
        return {span.name for span, differs in zip(self._weights, differences, strict=True) if differs.any()}


def _hookable_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield a module and its parts, except where they are scripted or inside a compiled module."""
    if isinstance(module, torch.jit.ScriptModule):
        return
    yield module
    for name, child in module.named_children():
        if name != COMPILED:
            yield from _hookable_modules(child)
