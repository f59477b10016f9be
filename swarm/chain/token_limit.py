"""Limits the tokens that one round adds to the learning rate's schedule, if the charter has `weights.bounded_claims`.

Limits on single claims are not enough, because a party can run or invent any number of peers. So the total of a round
is limited by the charter's plan, which no claim can change. An honest swarm that is far faster than planned reaches the
same limit, and its members are then told to raise the plan (`swarm.node.reporting.token_alarm`).
"""

from swarm.charter.manifest import Charter

MAX_TIMES_PLANNED = 4
"""A round counts for at most this many times `weights.round_tokens`."""
_MIN_ROUNDS = 100
"""Without a plan for a round, the schedule lasts at least this many rounds."""


def max_round_tokens(charter: Charter) -> int | None:
    """Return the most tokens that a round counts for under this charter, or None if there is no such limit."""
    if not charter.bounds_claims:
        return None
    if charter.weights.round_tokens:
        return MAX_TIMES_PLANNED * charter.weights.round_tokens
    if charter.lr_decay.tokens:
        return max(1, charter.lr_decay.tokens // _MIN_ROUNDS)
    return None


def limit_round_tokens(charter: Charter, tokens: int) -> int:
    """Return how many of a round's tokens count, given the charter that is in force in that round."""
    limit = max_round_tokens(charter)
    return tokens if limit is None else min(tokens, limit)
