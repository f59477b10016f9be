"""Notices weights that a loop has loaded instead of trained, so that they never become its update.

Loops do edit weights between steps, for example to clip them, or to swap in a moving average and back. So a change
alone proves nothing, and comparing all weights in every step would be slow. Two signs are used instead:

    a load   `load_state_dict` was called on a part of the model, and the weights differ at the next step
    a jump   between two steps, most of a small sample of weights moved, and further than recent steps move them

The second sign finds checkpoints that are copied into the parameters directly. A loop that updates a frozen target
network inside its model must use `copy_`, because `load_state_dict` would count as a load.
"""

from collections.abc import Collection, Iterable, Sequence

import torch
from torch import Tensor, nn

from swarm.diloco.module_hooks import keep_out_of_copies
from swarm.vector.flatten import TensorSpan

_SAMPLED_TENSORS = 8
_ELEMENTS_PER_TENSOR = 64
_JUMP_STEPS = 2.0
"""A jump is longer than this many steps. Clipping undoes at most one step, once the weights are in range."""
_STEP_DECAY = 0.9
"""How slowly the length of a step is forgotten. Optimizers that take turns move different weights."""


class WeightGuard:
    """Watches one model. Call `before_step` and `after_step` around each step, and `accept` after loading a base.

    Args:
        model: The model whose `load_state_dict` calls are watched.
        weights: The tensors that the run shares.
        stepped: The parameters of the loop's optimizers, from which the sample is taken.
    """

    def __init__(self, model: nn.Module, weights: Sequence[TensorSpan], stepped: Iterable[Tensor]) -> None:
        self._model = model
        self._weights = [span for span in weights if isinstance(span.whole, nn.Parameter)]

        # Detecting jumps.
        stepped_ids = set(map(id, stepped))
        self._trained = [span for span in self._weights if id(span.whole) in stepped_ids and span.whole.requires_grad]
        self._last_sample: Tensor | None = None
        self._step_length = torch.zeros(())
        self._has_seen_step = False
        """Without a step to compare with, no change is a jump, because some loops train without calling any `step`."""
        self._has_jumped = torch.zeros((), dtype=torch.bool)
        """This flag stays on the model's device, so that a step does not have to wait for it."""

        # Detecting loads.
        self._fingerprints_before_load: list[tuple[bool, int]] | None = None
        self._was_loaded = False
        self._hooks = [
            keep_out_of_copies(module.register_load_state_dict_pre_hook(self._before_load))
            for module in model.modules()
        ]

    @property
    def is_tripped(self) -> bool:
        """Whether weights were replaced at any time. Reading this waits for the device."""
        return self._was_loaded or bool(self._has_jumped)

    @property
    def is_known_tripped(self) -> bool:
        """Like `is_tripped`, but only as far as that is known without waiting for an accelerator."""
        return self._was_loaded or (self._has_jumped.is_cpu and bool(self._has_jumped))

    def exempt(self, names: Collection[str]) -> None:
        """Look for no jumps in these tensors, because the model changes them itself between steps."""
        self._trained = [span for span in self._trained if span.name not in names]
        self._last_sample = None

    def _before_load(self, *_: object) -> None:
        """Remember the weights as the steps have left them, before `load_state_dict` overwrites them."""
        if self._fingerprints_before_load is None:
            self._fingerprints_before_load = self._fingerprints()

    def before_step(self) -> None:
        """Look for changes since the last step or base. Also call this before making an update or loading a base."""
        if self._fingerprints_before_load is not None:
            if self._fingerprints_before_load != self._fingerprints():
                self._was_loaded = True
            self._fingerprints_before_load = None

        change = self._measure_change()
        if self._has_seen_step:
            is_widespread = change.count_nonzero() > change.numel() // 2
            is_long = change.square().sum().sqrt() > _JUMP_STEPS * self._step_length.to(change.device)
            self._has_jumped = self._has_jumped.to(change.device) | (is_widespread & is_long)

    def after_step(self) -> None:
        """Measure the step that was just made."""
        length = self._measure_change().square().sum().sqrt()
        self._step_length = torch.maximum(length, _STEP_DECAY * self._step_length.to(length.device))
        self._has_seen_step = True

    def accept(self) -> None:
        """Accept the current weights as legitimate, so that the change to them is not taken for a jump."""
        self._measure_change()

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _measure_change(self) -> Tensor:
        """Take a new sample of the weights, and return its difference from the previous one."""
        stride = len(self._trained) // _SAMPLED_TENSORS + 1
        sample = sample_weights(self._trained[::stride])
        previous = sample if self._last_sample is None else self._last_sample.to(sample.device)
        self._last_sample = sample
        return sample - previous

    def _fingerprints(self) -> list[tuple[bool, int]]:
        """Return for each tensor whether the model still has it, which `assign=True` changes, and its checksum."""
        current_ids = set(map(id, self._model.parameters()))
        return [(span.is_shard or id(span.whole) in current_ids, _checksum(span.tensor)) for span in self._weights]


def sample_weights(weights: Sequence[TensorSpan]) -> Tensor:
    """Return a few elements of each tensor as one vector, on the device of the first."""
    pieces = [_sample_elements(span) for span in weights]
    if not pieces:
        return torch.zeros(1)
    device = pieces[0].device
    # Diverged weights are for the node to refuse, and must not spoil later comparisons here.
    return torch.cat([piece.to(device, torch.float32) for piece in pieces]).nan_to_num(0.0, 0.0, 0.0)


def sample_size(span: TensorSpan) -> int:
    """Return how many of a tensor's elements `sample_weights` takes."""
    return min(_ELEMENTS_PER_TENSOR, span.stop - span.start)


def _sample_elements(span: TensorSpan) -> Tensor:
    """Return a view of evenly spaced elements of a tensor, whatever its memory format."""
    count = sample_size(span)
    # An odd stride does not stay in one column of a matrix.
    stride = ((span.stop - span.start) // count - 1) | 1
    return span.tensor.as_strided((count,), (stride,))


def _checksum(tensor: Tensor) -> int:
    """Return the sum of the values' bit patterns, which is the same on every device, even with NaNs."""
    integer_dtype = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[tensor.itemsize]
    sum_dtype = integer_dtype if tensor.itemsize >= 4 else torch.int32
    return int(tensor.view(integer_dtype).sum(dtype=sum_dtype))
