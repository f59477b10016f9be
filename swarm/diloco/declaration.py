"""Reads the settings of a loop's torch optimizers, which a run with a declared optimizer applies in their place.

Whatever the run could not apply exactly is refused, so that no loop trains with another optimizer than its own.
"""

import math
from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import nn

from swarm.diloco.optimizer_list import hookable_parts
from swarm.errors import UsageError
from swarm.vector.flatten import TensorSpan
from swarm.vector.optimizer_settings import Algorithm, OptimizerSettings, ParameterGroup

_FROZEN = ParameterGroup("sgd", lr=0.0)
_BUFFERS = ParameterGroup("sgd", lr=1.0)
"""The update of a buffer is its change, so this step gives it the mean of the peers' values."""
_SUPPORTED = (torch.optim.AdamW, torch.optim.Adam, torch.optim.SGD)
_UNSUPPORTED_OPTIONS = ("amsgrad", "maximize", "dampening")
_SIGNIFICANT_DIGITS = 7
"""About the precision of float32, in which the step is made."""
_TOLERANCE = 0.01
"""A hyperparameter that differs by less than this share is not worth a warning."""


def declare(inner: torch.optim.Optimizer, weights: Sequence[TensorSpan]) -> OptimizerSettings:
    """Return the current settings of an optimizer, for the tensors of the run's vector.

    Raises:
        UsageError: The run cannot make this optimizer's step.
    """
    group_by_key: dict[Hashable, ParameterGroup] = {"frozen": _FROZEN, "buffers": _BUFFERS}
    key_by_parameter: dict[int, Hashable] = {}
    for part in hookable_parts(inner) or [inner]:
        for group in part.param_groups:
            group_by_key[id(group)] = _read_group(part, group)
            for parameter in group["params"]:
                if key_by_parameter.setdefault(id(parameter), id(group)) != id(group):
                    raise _refusal("a parameter is in two optimizers")

    # Groups are numbered in the order of the vector, so that the order in the script does not matter.
    index_by_key: dict[Hashable, int] = {}
    span_starts: list[int] = []
    span_groups: list[int] = []
    for span in weights:
        if not isinstance(span.whole, nn.Parameter):
            key = "buffers"
        elif span.whole.requires_grad:
            key = key_by_parameter.get(id(span.whole), "frozen")
        else:
            key = "frozen"
        index = index_by_key.setdefault(key, len(index_by_key))
        if span_groups[-1:] != [index]:
            span_starts.append(span.start)
            span_groups.append(index)

    groups = tuple(group_by_key[key] for key in index_by_key)
    settings = OptimizerSettings(groups, tuple(span_starts), tuple(span_groups))
    fault = settings.find_fault()
    if fault is not None:
        raise _refusal(fault)
    return settings


def _read_group(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> ParameterGroup:
    if type(optimizer) not in _SUPPORTED:  # a subclass may make another step
        name = f"{type(optimizer).__module__}.{type(optimizer).__name__}"
        raise _refusal(f"it is {name}, and not torch.optim's AdamW, Adam or SGD")
    for option in _UNSUPPORTED_OPTIONS:
        if group.get(option):
            raise _refusal(f"it has {option}={group[option]}")

    algorithm: Algorithm
    if isinstance(optimizer, torch.optim.SGD):
        algorithm = "nesterov" if group["nesterov"] else "sgd"
        numbers = (group["lr"], group["weight_decay"], group["momentum"])
    else:
        is_decoupled = isinstance(optimizer, torch.optim.AdamW) or group.get("decoupled_weight_decay")
        algorithm = "adamw" if is_decoupled else "adam"
        numbers = (group["lr"], group["weight_decay"], *group["betas"], group["eps"])
    return ParameterGroup(algorithm, *(float(f"{float(number):.{_SIGNIFICANT_DIGITS}g}") for number in numbers))


def _refusal(cause: str) -> UsageError:
    return UsageError(
        f"this run averages gradients, and cannot make your optimizer's step: {cause}. Change the optimizer, or train "
        "in a run of mode `diloco`, which takes any"
    )


def find_difference(own: OptimizerSettings, applied: OptimizerSettings) -> str | None:
    """Return the first notable difference between a round's settings and a loop's own, or None if there is none."""
    if own.layout != applied.layout:
        return "another optimizer or other parameter groups than this loop has"

    for ours, theirs in zip(own.groups, applied.groups, strict=True):
        comparisons = (
            ("learning rate", ours.lr, theirs.lr, 0.0),
            ("weight decay", ours.weight_decay, theirs.weight_decay, 0.0),
            ("momentum", ours.beta1, theirs.beta1, 1.0),
            ("beta2", ours.beta2, theirs.beta2, 1.0),
            ("eps", ours.eps, theirs.eps, 0.0),
        )
        for name, own_value, value, origin in comparisons:  # what matters about a beta is its distance from 1
            if not math.isclose(own_value - origin, value - origin, rel_tol=_TOLERANCE):
                return f"the {name} {value:.4g} instead of this loop's {own_value:.4g}"
    return None
