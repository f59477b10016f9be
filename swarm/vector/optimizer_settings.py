"""Describes a PyTorch optimizer as plain values, so that nodes can make its step on the mean gradient.

In a run with a *declared* optimizer, each trainer states these settings with every update. The round's record has the
ones that count (`swarm.chain.declared_step`), and `declared_rule.py` applies them. Messages contain these types, so
this module loads no numpy.
"""

from itertools import pairwise
from typing import Literal

import msgspec

MAX_GROUPS = 64
MAX_SPANS = 400
FEW_GROUPS = 8
MAX_SPANS_OF_FEW_GROUPS = 900
"""Few groups leave room for more spans. A layer of Qwen2 makes ten if its biases and norms have no weight decay."""
MAX_SETTINGS_BYTES = 16 * 1024
"""Settings within the limits above are never longer than this, as JSON or as msgpack."""
_MAX_RATE = 10.0
_MIN_EPS = 1e-30
_MAX_START = 2**48

Algorithm = Literal["adamw", "adam", "sgd", "nesterov"]
Layout = tuple[tuple[int, ...], tuple[int, ...], tuple[Algorithm, ...]]


class ParameterGroup(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The algorithm and hyperparameters of some parameters, with the meanings that `torch.optim` gives them."""

    algorithm: Algorithm
    lr: float
    weight_decay: float = 0.0
    beta1: float = 0.0
    """Adam's first beta, or SGD's momentum."""
    beta2: float = 0.0
    eps: float = 1.0

    @property
    def numbers(self) -> tuple[float, ...]:
        """All fields after `algorithm`, in order."""
        return self.lr, self.weight_decay, self.beta1, self.beta2, self.eps

    def find_fault(self) -> str | None:
        """Return which hyperparameter is out of range, if any. Each condition is written so that a NaN fails it."""
        if not (0 <= self.lr <= _MAX_RATE and 0 <= self.weight_decay <= _MAX_RATE):
            return f"its learning rate and weight decay must be from 0 to {_MAX_RATE:g}"
        if not (0 <= self.beta1 < 1 and 0 <= self.beta2 < 1):
            return "its betas and momentum must be at least 0 and below 1"
        if not _MIN_EPS <= self.eps <= 1:
            return f"its eps must be from {_MIN_EPS:g} to 1"
        return None


class OptimizerSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An optimizer's parameter groups, and their places in the run's vector, which is cut into *spans*."""

    groups: tuple[ParameterGroup, ...]
    span_starts: tuple[int, ...]
    """Where each span begins. It ends with the next one, or with the vector."""
    span_groups: tuple[int, ...]
    """The index of each span's group."""

    @property
    def layout(self) -> Layout:
        """What no schedule changes: the spans, their groups, and each group's algorithm."""
        return self.span_starts, self.span_groups, tuple(group.algorithm for group in self.groups)

    def find_fault(self) -> str | None:
        """Return why no step can be made with these settings, or None if they are valid."""
        if len(self.groups) > MAX_GROUPS:
            return f"it has more than {MAX_GROUPS} parameter groups"
        max_spans = MAX_SPANS_OF_FEW_GROUPS if len(self.groups) <= FEW_GROUPS else MAX_SPANS
        if len(self.span_starts) > max_spans:
            return f"its parameter groups alternate more than {max_spans} times among the sorted parameters"

        starts = self.span_starts
        are_in_order = starts[:1] == (0,) and all(start < stop for start, stop in pairwise((*starts, _MAX_START)))
        have_groups = len(self.span_groups) == len(starts) and set(self.span_groups) == set(range(len(self.groups)))
        if not (are_in_order and have_groups):
            return "its spans are malformed"

        faults = (group.find_fault() for group in self.groups)
        return next(filter(None, faults), None)
