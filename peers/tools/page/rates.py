"""Computes the curve of the built-in trainer's learning rate over a run, for the dashboard's chart.

The curve is what the rules in force plan, so it does not show rates that an amendment has replaced. A schedule in
tokens is converted to rounds at the mean size of the rounds so far.
"""

import math

from peers.running.credit.sums import Totals
from peers.tools.page.pace import planned_rounds
from peers.training.rate_schedule import share_at, share_by_tokens
from swarm.charter.epochs import Rules

_INTERVALS = 60


def planned_rates(rules: Rules, totals: Totals) -> tuple[tuple[int, float], ...]:
    """Return pairs of a round and its first learning rate, up to the plan's end. The next round is among them."""
    charter = rules.charter
    training = charter.training
    # A user's own loop may ignore the schedule, and so does an outer optimizer that the charter fixes for gradients.
    has_schedule = training.mode == "diloco" or charter.has_declared_optimizer
    if not (totals.tokens and charter.model.config_json and has_schedule):
        return ()

    round_tokens = totals.tokens / totals.round
    next_round = totals.round + 1
    last_round = planned_rounds(rules) or math.ceil(charter.lr_decay.tokens / round_tokens)
    last_round = max(last_round, next_round)
    numbers = {1 + (last_round - 1) * step // _INTERVALS for step in range(_INTERVALS + 1)}

    rates: list[tuple[int, float]] = []
    for number in sorted({*numbers, next_round}):
        tokens = round(round_tokens * (number - 1))
        if training.due == "seconds":
            share = share_by_tokens(training, rules.lr_decay, number, tokens)
        else:
            share = share_at(training, rules.lr_decay, number, 0, tokens)
        rates.append((number, float(f"{training.inner_lr * share:.3g}")))
    return tuple(rates)
