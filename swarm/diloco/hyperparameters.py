"""Lowers an inner optimizer's weight decay and momentum to suit an outer schedule (`swarm.chain.schedule`).

The schedule gives a factor for the weight decay, and a limit on the *lag*: the average number of steps by which the
inner momentum delays a gradient. `SwarmOptimizer` applies both before every step, on top of the loop's own schedules.
It lifts them again after each step of a user's loop, so that a saved optimizer has the user's values.
"""

import math
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from swarm.chain.schedule import LATE_RESULTS_FACTOR, may_have_late_results
from swarm.charter.manifest import Training
from swarm.vector.outer import OuterStep

_LIMITS_KEY = "tapestry_limits"
"""While limits apply, a parameter group has this key, with the loop's own and the limited value of each setting."""


def apply_outer_step_limits(groups: Iterable[dict[str, Any]], step: OuterStep | None) -> None:
    """Apply the limits of an outer step to an optimizer's parameter groups, or lift them if `step` is None."""
    for group in groups:
        _lift_limits(group)
        if step is not None:
            limited = _limited_settings(group, step)
            group[_LIMITS_KEY] = {setting: (group[setting], value) for setting, value in limited.items()}
            group.update(limited)


def for_real_batch(step: OuterStep, training: Training, step_tokens: int) -> OuterStep:
    """Return an adaptive step's limits for a trainer whose inner steps have this many tokens.

    The schedule derives the steps between two averagings from the charter's batch. A trainer with a larger one makes
    fewer steps, so its momentum may lag by fewer.
    """
    planned_tokens = training.batch_size * training.sequence_length
    if step.max_inner_lag is None or step_tokens <= planned_tokens:
        return step
    return replace(step, max_inner_lag=step.max_inner_lag * planned_tokens / step_tokens)


def for_real_delay(step: OuterStep, training: Training, delay_share: float) -> OuterStep:
    """Return an adaptive step's limits for a trainer that gets its results after this share of the next round.

    The schedule cannot know that delay, and assumes a whole round. With a single fragment, that leaves a trainer
    little momentum. Results that come earlier allow more, up to the limit of a trainer that waits for them.
    """
    if step.max_inner_lag is None or not may_have_late_results(training):
        return step
    share = min(1.0, max(LATE_RESULTS_FACTOR, delay_share))
    return replace(step, max_inner_lag=step.max_inner_lag / share)


def _limited_settings(group: dict[str, Any], step: OuterStep) -> dict[str, Any]:
    """Return the settings that an outer step changes. Some optimizers have None for those that they do not use."""
    limited: dict[str, Any] = {}
    if group.get("weight_decay"):
        limited["weight_decay"] = step.weight_decay_share * group["weight_decay"]

    max_lag = step.max_inner_lag
    if max_lag and "betas" in group:
        # AdamW's momentum b lags by b / (1 - b) steps.
        beta1, *other_betas = group["betas"]
        limited["betas"] = (beta1 and min(beta1, max_lag / (1 + max_lag)), *other_betas)
    elif max_lag and group.get("momentum"):
        # Muon uses Nesterov momentum, which lags by b * b / (1 - b) steps.
        limited["momentum"] = min(group["momentum"], (math.sqrt(max_lag * (max_lag + 4)) - max_lag) / 2)
    return limited


def _lift_limits(group: dict[str, Any]) -> None:
    """Put the loop's own values back, except those that the loop has set anew in the meantime."""
    _lift_limits_of_earlier_releases(group)
    for setting, (own, limited) in group.pop(_LIMITS_KEY, {}).items():
        if group[setting] == limited:
            group[setting] = own


def _lift_limits_of_earlier_releases(group: dict[str, Any]) -> None:
    """Restore a group that 0.10 or 0.11 has saved with limited values, and with the loop's own under other keys."""
    has_both_own_values = "initial_weight_decay" in group and "initial_momentum" in group
    if not (has_both_own_values or "limited_weight_decay" in group or "limited_momentum" in group):
        return

    group.pop("limited_weight_decay", None)
    group.pop("limited_momentum", None)
    if "initial_weight_decay" in group:
        group["weight_decay"] = group.pop("initial_weight_decay")
    if "initial_momentum" in group and "betas" in group:
        group["betas"] = (group.pop("initial_momentum"), *group["betas"][1:])
    elif "initial_momentum" in group:
        group["momentum"] = group.pop("initial_momentum")
