"""Notices weights that a loop has loaded instead of trained, so that they never become its update.

Loops do edit weights between steps, for example to clip them, or to swap in a moving average and back. So a change
alone proves nothing, and comparing all weights in every step would be slow. Two signs are used instead:

    a load   `load_state_dict` was called on a part of the model, and the weights differ at the next step
    a jump   between two steps, most of a small sample of weights moved, and further than recent steps move them

The second sign finds checkpoints that are copied into the parameters directly.
"""

from collections.abc import Iterable, Sequence
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from swarm.vector.flatten import TensorSpan

_SAMPLED_TENSORS = 8
_SAMPLED_ELEMENTS = 64
"""Of each sampled tensor."""
_JUMP_STEPS = 2.0
"""A jump is longer than so many steps. Clipping takes back one step at most, once the weights are in range."""
_STEP_DECAY = 0.9
"""The length of a step is remembered for a while, because optimizers that take turns move different weights."""

_guards: "WeakSet[WeightGuard]" = WeakSet()


class WeightGuard:
    """Watches one model. Call `before_step` and `after_step` around each step, and `accept` after loading a base."""

    def __init__(self, model: nn.Module, weights: Sequence[TensorSpan], stepped: Iterable[Tensor]) -> None:
        """`weights` are the tensors that the run shares, and `stepped` the parameters of the loop's optimizers."""
        self._model = model
        self._weights = [place for place in weights if isinstance(place.whole, nn.Parameter)]
        stepped_ids = set(map(id, stepped))
        trained = [place for place in self._weights if id(place.whole) in stepped_ids and place.whole.requires_grad]
        self._sampled = trained[:: len(trained) // _SAMPLED_TENSORS + 1]
        self._last_sample: Tensor | None = None
        self._step_length = torch.zeros(())
        self._has_seen_step = False
        """Without a step to compare with, no change is a jump: some loops train without calling any `step`."""
        self._has_jumped = torch.zeros((), dtype=torch.bool)
        """Stays on the model's device, so that a step does not wait for it."""
        self._before_load: list[tuple[bool, int]] | None = None
        self._was_loaded = False
        self.module_ids = set(map(id, model.modules()))
        self._hooks = [module.register_load_state_dict_pre_hook(_announce_load) for module in model.modules()]
        _guards.add(self)

    @property
    def is_tripped(self) -> bool:
        """Whether weights were replaced at any time. Waits for the device."""
        return self._was_loaded or bool(self._has_jumped)

    @property
    def is_known_tripped(self) -> bool:
        """As `is_tripped`, as far as that is known without waiting for an accelerator."""
        return self._was_loaded or (self._has_jumped.is_cpu and bool(self._has_jumped))

    def before_load(self) -> None:
        """Remembers the weights as the steps have left them."""
        if self._before_load is None:
            self._before_load = self._fingerprints()

    def before_step(self) -> None:
        """Looks for changes since the last step or base. Also call it before making an update or loading a base."""
        if self._before_load is not None:
            self._was_loaded |= self._before_load != self._fingerprints()
            self._before_load = None
        moved = self._take_sample()
        if self._has_seen_step:
            is_widespread = moved.count_nonzero() > moved.numel() // 2
            is_long = moved.square().sum().sqrt() > _JUMP_STEPS * self._step_length.to(moved.device)
            self._has_jumped = self._has_jumped.to(moved.device) | (is_widespread & is_long)

    def after_step(self) -> None:
        """Measures the step that was just made."""
        length = self._take_sample().square().sum().sqrt()
        self._step_length = torch.maximum(length, _STEP_DECAY * self._step_length.to(length.device))
        self._has_seen_step = True

    def accept(self) -> None:
        """Takes the present weights as the loop's own."""
        self._take_sample()

    def close(self) -> None:
        """Removes the hooks from the model."""
        for hook in self._hooks:
            hook.remove()
        _guards.discard(self)

    def _take_sample(self) -> Tensor:
        """Returns how far the sampled weights have moved since the last sample."""
        pieces = [_spread(place.tensor) for place in self._sampled] or [torch.zeros(1)]
        device = pieces[0].device
        # Weights that have diverged are the node's to refuse, and must not spoil later comparisons.
        sample = torch.cat([piece.to(device, torch.float32) for piece in pieces]).nan_to_num(0.0, 0.0, 0.0)
        before = sample if self._last_sample is None else self._last_sample.to(device)
        self._last_sample = sample
        return sample - before

    def _fingerprints(self) -> list[tuple[bool, int]]:
        """For each tensor, whether the model still has it, and a checksum. `assign=True` replaces the tensors."""
        held_ids = set(map(id, self._model.parameters()))
        return [(place.is_shard or id(place.whole) in held_ids, _checksum(place.tensor)) for place in self._weights]


def _announce_load(module: nn.Module, *_: Any) -> None:
    """A plain function, because hooks are copied and pickled with their model."""
    for guard in _guards:
        if id(module) in guard.module_ids:
            guard.before_load()


def _spread(tensor: Tensor) -> Tensor:
    """Returns a view of evenly spaced elements, in any memory format."""
    count = min(_SAMPLED_ELEMENTS, tensor.numel())
    # An odd stride does not stay in one column of a matrix.
    stride = (tensor.numel() // count - 1) | 1
    return tensor.as_strided((count,), (stride,))


def _checksum(tensor: Tensor) -> int:
    """Adds up the values' bit patterns, which gives the same on every device, also for NaN."""
    bits = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[tensor.itemsize]
    return int(tensor.view(bits).sum(dtype=bits if tensor.itemsize >= 4 else torch.int32))
