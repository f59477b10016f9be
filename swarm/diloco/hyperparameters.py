"""Suits an inner optimizer to the outer momentum of an adaptive schedule (`swarm.chain.schedule`)."""

import math
from collections.abc import Iterable
from typing import Any

from swarm.vector.outer import OuterStep


def follow_outer_step(groups: Iterable[dict[str, Any]], step: OuterStep | None) -> None:
    """Lowers an optimizer's weight decay and momentum as the outer momentum needs.

    Each group keeps the values that the loop wants as `initial_weight_decay` and `initial_momentum`. If the loop's own
    schedule has set another value since the last call, the limits apply to that one.
    """
    for group in groups:
        if step is None and not {"initial_weight_decay", "initial_momentum"} & group.keys():
            continue
        share, lag = (step.weight_decay_share, step.most_inner_lag) if step else (1.0, None)  # back at round 0
        if "weight_decay" in group:
            wanted = _wanted(group, "weight_decay", group["weight_decay"])
            group["weight_decay"] = group["limited_weight_decay"] = share * wanted
        # AdamW's momentum b lags by b / (1 - b) steps. Muon's is Nesterov's, and lags by b * b / (1 - b).
        if "betas" in group:
            beta1, *others = group["betas"]
            most = lag / (1 + lag) if lag else 1
            group["limited_momentum"] = min(_wanted(group, "momentum", beta1), most)
            group["betas"] = group["limited_momentum"], *others
        elif "momentum" in group:
            most = (math.sqrt(lag * (lag + 4)) - lag) / 2 if lag else 1
            group["momentum"] = group["limited_momentum"] = min(_wanted(group, "momentum", group["momentum"]), most)


def _wanted(group: dict[str, Any], setting: str, present: float) -> float:
    """Returns the value that a setting would have without the run's limits."""
    was_set_by_loop = present != group.get(f"limited_{setting}", present)
    if was_set_by_loop:
        group[f"initial_{setting}"] = present
    return group.setdefault(f"initial_{setting}", present)
