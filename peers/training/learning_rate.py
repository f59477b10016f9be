"""Gives an optimizer the run's learning rate, which follows the schedule in `rate_schedule.py`."""

from peers.training.rate_schedule import share_at as share_at
from peers.training.rate_schedule import share_by_tokens as share_by_tokens
from swarm.charter.manifest import Training
from swarm.diloco.optimizer import SwarmOptimizer


def set_rate(optimizer: SwarmOptimizer, training: Training | None = None) -> None:
    """Give the optimizer the run's learning rate for its next step, with the run's warm-up and decay.

    The parameter group that began with the highest rate gets the run's rate, and all others keep their ratios to it.
    As in torch's schedulers, a group's first rate is kept as its `initial_lr`.

    Args:
        training: The training settings, by default the charter's.
    """
    rate = scheduled_rate(optimizer, training or optimizer.training)
    groups = optimizer.param_groups
    initial_rates = [float(group.setdefault("initial_lr", group.get("lr") or 0.0)) for group in groups]
    highest = max(initial_rates)
    for group, initial in zip(groups, initial_rates, strict=True):
        group["lr"] = rate * (initial / highest) if highest else rate


def scheduled_rate(optimizer: SwarmOptimizer, training: Training) -> float:
    """Return the run's learning rate for the optimizer's next step."""
    if training.due == "seconds":
        share = share_by_tokens(training, optimizer.lr_decay, optimizer.round, optimizer.tokens_of_run)
    else:
        share = share_at(training, optimizer.lr_decay, optimizer.round, optimizer.steps, optimizer.tokens_on_record)
    return optimizer.inner_lr * share
