"""Suits an inner optimizer to the outer momentum of an adaptive schedule (`swarm.chain.schedule`)."""

import math
from collections.abc import Iterable
from typing import Any

from swarm.vector.outer import OuterStep


def follow_outer_step(groups: Iterable[dict[str, Any]], step: OuterStep | None) -> None:
    """Lowers an optimizer's weight decay and momentum as the outer momentum needs. Its groups keep the first values."""
    for group in groups:
        if step is None and not {"initial_weight_decay", "initial_momentum"} & group.keys():
            continue
        share, lag = (step.weight_decay_share, step.most_inner_lag) if step else (1.0, None)  # back at round 0
        if "weight_decay" in group:
            group["weight_decay"] = share * group.setdefault("initial_weight_decay", group["weight_decay"])
        # AdamW's momentum b lags by b / (1 - b) steps. Muon's is Nesterov's, and lags by b * b / (1 - b).
        if "betas" in group:
            beta1, *others = group["betas"]
            group["betas"] = min(group.setdefault("initial_momentum", beta1), lag / (1 + lag) if lag else 1), *others
        elif "momentum" in group:
            most = (math.sqrt(lag * (lag + 4)) - lag) / 2 if lag else 1
            group["momentum"] = min(group.setdefault("initial_momentum", group["momentum"]), most)
