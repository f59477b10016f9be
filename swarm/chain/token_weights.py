"""Turns the tokens that peers have trained on into their influence on a mean. `Run` offers this as methods."""

import math
from collections.abc import Sequence
from statistics import median_low

from swarm.charter.manifest import Charter, Nesterov

_MAX_TIMES_MEDIAN = 16
"""Under robust aggregation, a peer's tokens count for at most this many times the median. That is roughly how much
faster the best accelerator is than a common one."""
_FULL_STEPS = 32
"""An update with this many inner steps is long enough for the outer learning rate, and is not lengthened."""
_MAX_TIMES_SLOWER = 10.0
"""No peer is treated as more than this many times slower than the fastest, lest a large model diverge."""


def uncapped_weights(charter: Charter, tokens: Sequence[int], *, is_guarded: bool) -> list[int]:
    """Return each peer's weight before the charter's cap on one member's share, given the tokens that it claims."""
    if charter.weights.policy == "uniform":
        return [1] * len(tokens)
    claims = [max(1, count) for count in tokens]
    if not is_guarded or not claims:
        return claims
    max_claim = _MAX_TIMES_MEDIAN * median_low(claims)
    return [min(claim, max_claim) for claim in claims]


def slow_update_scale(charter: Charter, tokens: int, max_tokens: int) -> float:
    """Return the factor for the updates of a peer that makes `tokens` per round, if the fastest makes `max_tokens`.

    An update of only a few steps is short, and would shorten the mean. Its length grows roughly with the square root of
    its steps, so this factor brings it to the length of the others. It applies only in runs whose outer learning rate
    follows the number of peers.
    """
    training = charter.training
    outer = charter.outer
    if not (isinstance(outer, Nesterov) and outer.full_lr_peers and charter.weights.policy == "tokens"):
        return 1.0
    full_tokens = _FULL_STEPS * training.batch_size * training.sequence_length / training.fragments
    times_slower = min(max_tokens, full_tokens) / max(1, tokens)
    return math.sqrt(min(_MAX_TIMES_SLOWER, max(1.0, times_slower)))
