"""Lowers an inner optimizer's weight decay and momentum to suit an adaptive outer schedule (`swarm.chain.schedule`).

The schedule gives a factor for the weight decay, and a limit on the *lag*: the average number of steps by which the
inner momentum delays a gradient. `SwarmOptimizer` applies both before every step, on top of the loop's own schedules.

For this, each parameter group gets two more keys per setting. `initial_<setting>` is the value that the loop wants, and
`limited_<setting>` is the value that was last written here, which shows whether the loop has changed it since.
"""

import math
from collections.abc import Iterable
from typing import Any

from swarm.vector.outer import OuterStep


def apply_outer_step_limits(groups: Iterable[dict[str, Any]], step: OuterStep | None) -> None:
    """Apply the limits of an outer step to an optimizer's parameter groups, or lift them if `step` is None."""
    for group in groups:
        if step is not None:
            _apply_limits(group, step.weight_decay_share, step.max_inner_lag)
        elif "initial_weight_decay" in group or "initial_momentum" in group:
            _apply_limits(group, 1.0, None)  # the run is back at round 0


def _apply_limits(group: dict[str, Any], weight_decay_share: float, max_lag: float | None) -> None:
    if "weight_decay" in group:
        weight_decay = weight_decay_share * _wanted_value(group, "weight_decay", group["weight_decay"])
        group["weight_decay"] = weight_decay
        group["limited_weight_decay"] = weight_decay

    if "betas" in group:
        # AdamW's momentum b lags by b / (1 - b) steps.
        max_momentum = max_lag / (1 + max_lag) if max_lag else 1
        beta1, *other_betas = group["betas"]
        momentum = min(_wanted_value(group, "momentum", beta1), max_momentum)
        group["limited_momentum"] = momentum
        group["betas"] = (momentum, *other_betas)
    elif "momentum" in group:
        # Muon uses Nesterov momentum, which lags by b * b / (1 - b) steps.
        max_momentum = (math.sqrt(max_lag * (max_lag + 4)) - max_lag) / 2 if max_lag else 1
        momentum = min(_wanted_value(group, "momentum", group["momentum"]), max_momentum)
        group["momentum"] = momentum
        group["limited_momentum"] = momentum


def _wanted_value(group: dict[str, Any], setting: str, current: float) -> float:
    """Return the value that a setting would have without the run's limits."""
    was_set_by_loop = current != group.get(f"limited_{setting}", current)
    if was_set_by_loop:
        group[f"initial_{setting}"] = current
    return group.setdefault(f"initial_{setting}", current)
