"""Computes the learning rate of an inner step, as a share of the charter's `inner_lr`.

The rate depends only on the committed rounds and the inner steps since, so a newcomer has the same rate as other peers.

    share = warm-up x decay      each rises or falls in a straight line, and is 1 where the charter has none

`training.due` says what ends a round. If that is a time, progress is measured in the tokens of all peers
(`share_by_tokens`). If it is a number of steps or of tokens, progress is measured in rounds and steps (`share_at`).
This module loads no torch, because the dashboard draws the schedule too.
"""

from swarm.charter.manifest import WARM_UP_SHARE, RateDecay, Training

MAX_NEW_MODEL_RATES = {"adamw": 2e-3, "muon": 7e-3}
"""The highest `inner_lr` that is planned for each optimizer: the smallest models' best (`tapestry bench scaling`)."""


def share_by_tokens(training: Training, decay: RateDecay, round_number: int, tokens: int) -> float:
    """Return the share of `inner_lr` after all peers have trained on `tokens`, in a run whose rounds are timed.

    Such a round holds any number of steps, or none. Its number matters only if members name a round for the decay.
    """
    step_tokens = training.batch_size * training.sequence_length
    warm_up_tokens = training.recipe.warmup_steps * step_tokens
    if decay.tokens:  # the schedule has a length in tokens, of which the warm-up takes at most `WARM_UP_SHARE`
        warm_up_tokens = min(warm_up_tokens, WARM_UP_SHARE * decay.tokens)

    warm_up = min(1.0, (tokens + step_tokens) / max(1, warm_up_tokens))
    return warm_up * decay.share(round_number, tokens)


def share_at(training: Training, decay: RateDecay, round_number: int, step: int, tokens: int = 0) -> float:
    """Return the share of `inner_lr`, in (0, 1], for a step of a run whose rounds are due after steps or tokens.

    Args:
        round_number: The round that is being trained for, 1 for the first.
        step: The inner steps made for that round so far.
        tokens: The tokens of all peers in the rounds before it.
    """
    # A round that is due after tokens may have more steps than the charter says. They count as its last step.
    step = min(step, training.round_steps - 1)
    step_of_run = (round_number - 1) * training.round_steps + step + 1
    tokens += step * training.batch_size * training.sequence_length

    warmup_steps = training.recipe.warmup_steps
    warm_up = step_of_run / warmup_steps if step_of_run < warmup_steps else 1.0
    if decay.tokens:  # as above, the warm-up ends after `WARM_UP_SHARE` of the schedule's tokens at the latest
        warm_up = min(1.0, max(warm_up, tokens / decay.tokens / WARM_UP_SHARE))
    return warm_up * decay.share(round_number + step / training.round_steps, tokens)
