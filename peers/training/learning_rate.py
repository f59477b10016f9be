"""Computes the learning rate of an inner step, as a share of the charter's `inner_lr`.

The rate follows the commit records and the inner steps since. So a newcomer has the rate of all other peers.

    share = warm-up x decay      each rises or falls in a straight line, and is 1 where the charter has none
"""

from swarm.charter.manifest import WARM_UP_SHARE, RateDecay, Training
from swarm.diloco.optimizer import SwarmOptimizer


def set_rate(optimizer: SwarmOptimizer, training: Training | None = None) -> None:
    """Gives the optimizer the run's learning rate for its next step, with the run's warm-up and decay.

    The parameter group that began with the highest rate gets the run's, and all others keep their ratios to it. As for
    torch's schedulers, a group's first rate is kept as its `initial_lr`.

    Args:
        training: by default the charter's.
    """
    rate = scheduled_rate(optimizer, training or optimizer.training)
    groups = optimizer.param_groups
    initial_rates = [float(group.setdefault("initial_lr", group.get("lr") or 0.0)) for group in groups]
    highest = max(initial_rates)
    for group, initial in zip(groups, initial_rates, strict=True):
        group["lr"] = rate * (initial / highest) if highest else rate


def scheduled_rate(optimizer: SwarmOptimizer, training: Training) -> float:
    """Returns the run's learning rate for the optimizer's next step."""
    if training.due == "seconds":
        share = share_by_tokens(training, optimizer.lr_decay, optimizer.round, optimizer.tokens_of_run)
    else:
        share = share_at(training, optimizer.lr_decay, optimizer.round, optimizer.steps, optimizer.tokens_on_record)
    return optimizer.inner_lr * share


def share_by_tokens(training: Training, decay: RateDecay, round_number: int, tokens: int) -> float:
    """The share of `inner_lr` after so many tokens of all peers, where rounds are due after seconds.

    Such a round holds any number of steps, or none. Its number matters only if members name a round for the decay.
    """
    step_tokens = training.batch_size * training.sequence_length
    rising = training.recipe.warmup_steps * step_tokens
    if decay.tokens:
        rising = min(rising, WARM_UP_SHARE * decay.tokens)
    return min(1.0, (tokens + step_tokens) / max(1, rising)) * decay.share(round_number, tokens)


def share_at(training: Training, decay: RateDecay, round_number: int, step: int, tokens: int = 0) -> float:
    """The share of `inner_lr` in a step, where rounds are due after steps or tokens: above 0, and at most 1.

    Args:
        round_number: the round that is being trained for, 1 for the first.
        step: inner steps made for that round so far.
        tokens: of all peers, in the rounds before it.
    """
    # A round by tokens may have more steps than the charter says. They count as its last step.
    step = min(step, training.round_steps - 1)
    made = (round_number - 1) * training.round_steps + step + 1
    risen = made / training.recipe.warmup_steps if made < training.recipe.warmup_steps else 1.0
    tokens += step * training.batch_size * training.sequence_length
    if decay.tokens:
        risen = min(1.0, max(risen, tokens / decay.tokens / WARM_UP_SHARE))
    return risen * decay.share(round_number + step / training.round_steps, tokens)
