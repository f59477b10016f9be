"""Limits how often a peer saves its large vectors, so that a volunteer's SSD does not wear out.

In a run with timed rounds, the checkpoints of the state and those of the inner optimizer may each write `BYTES_A_DAY`.
A residual is stale after the next round, so it is saved either in every round or only when the peer leaves. Other runs
have no budget, except that they too save a residual larger than `BYTES_A_DAY` only on leaving.

The functions are pure, and this module does not import numpy.
"""

import math

from swarm.charter.manifest import Charter

BYTES_A_DAY = 16e9
DAY_S = 86_400.0
_MAX_STATES_REPLAYED = 2
"""The limit on the results since the last checkpoint, which a restart must replay, in multiples of the state's size."""


def pause_s(charter: Charter, size_bytes: float) -> float:
    """Return the minimum time between two saves of this size."""
    if not charter.training.round_seconds:
        return 0.0
    return DAY_S * size_bytes / BYTES_A_DAY


def fits_every_round(charter: Charter, size_bytes: float) -> bool:
    """Return whether the budget allows a save of this size in every round."""
    return size_bytes <= BYTES_A_DAY and pause_s(charter, size_bytes) <= charter.training.round_seconds


def checkpoint_rounds(charter: Charter, state_bytes: float, results_bytes: float) -> int:
    """Return the minimum number of rounds between two checkpoints, given the size of one round's results."""
    if not charter.training.round_seconds:
        return 0
    rounds_for_budget = math.ceil(pause_s(charter, state_bytes) / charter.training.round_seconds)
    max_replayed_rounds = int(_MAX_STATES_REPLAYED * state_bytes / results_bytes)
    return min(rounds_for_budget, max_replayed_rounds)
