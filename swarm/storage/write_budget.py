"""Limits how often a peer saves its large vectors, so that a volunteer's SSD does not wear out.

The budget applies if the charter sets `training.round_seconds`, so that the number of rounds in a day is known:

- Checkpoints of the state may write `BYTES_A_DAY`, and those of the inner optimizer may write as much again.
- The residual changes in every round, so a copy from an earlier round is useless. It is therefore saved in every round
  if that fits into `BYTES_A_DAY`, and otherwise only when the peer leaves.
- An adapter's recent steps, which a build uses, are kept only if saving them in every round fits into `BYTES_A_DAY`.

Where a committee votes, a peer that trains on the run's text has a *reduced budget* for its inner optimizer. While it
does not vote, the same applies to its checkpoints, and it *defers* all other large writes (`deferred_writes.py`).

Runs without `round_seconds` have no budget. There, only a residual larger than `BYTES_A_DAY` waits for the peer's end.

The functions are pure, and this module does not import numpy.
"""

import math

from swarm.charter.manifest import Charter
from swarm.charter.sizes import result_bytes

BYTES_A_DAY = 16e9
DAY_S = 86_400.0
RESULTS_IN_MEMORY = 2
"""A peer that defers its writes holds this many sets of results: usually the last round's and the open round's."""
_REDUCED_SHARE = 1 / 8
"""The reduced budget as a share of `BYTES_A_DAY`."""
_RESIDUAL_BYTES = 1
_FLOAT32_BYTES = 4
_MAX_STATES_REPLAYED = 2
"""After a restart, a peer replays the results of all rounds since its last checkpoint. A checkpoint is due, even if it
exceeds the budget, before those results add up to more than this many times the size of the state."""


def save_interval_s(charter: Charter, size_bytes: float) -> float:
    """Return the interval at which saves of this size use up the daily budget, or 0 if the run has no budget."""
    if not charter.training.round_seconds:
        return 0.0
    return DAY_S * size_bytes / BYTES_A_DAY


def fits_reduced_budget(size_bytes: float) -> bool:
    """Return whether the reduced budget allows for writing this much in a day."""
    return size_bytes <= _REDUCED_SHARE * BYTES_A_DAY


def allows_deferring(charter: Charter) -> bool:
    """Return whether a run has peers that do not vote, and rounds so large that not saving them is worth a download."""
    training = charter.training
    if charter.quorum.kind != "committee" or not training.round_seconds:
        return False
    round_bytes = charter.model.parameters * (result_bytes(charter.reduce) / training.fragments + _RESIDUAL_BYTES)
    return not fits_reduced_budget(round_bytes * DAY_S / training.round_seconds)


def deferred_checkpoint_rounds(charter: Charter, state_bytes: float) -> int:
    """Return how many rounds a peer that defers its writes leaves between two checkpoints."""
    interval_s = save_interval_s(charter, state_bytes) / _REDUCED_SHARE
    return math.ceil(interval_s / charter.training.round_seconds)


def inner_state_interval_s(charter: Charter, size_bytes: float, *, has_own_text: bool) -> float:
    """Return the shortest time between two saves of the inner optimizer's state, on which no vote depends."""
    interval_s = save_interval_s(charter, size_bytes)
    if has_own_text or not allows_deferring(charter):
        return interval_s
    return interval_s / _REDUCED_SHARE


def fits_every_round(charter: Charter, size_bytes: float) -> bool:
    """Return whether the budget allows a save of this size in every round."""
    return size_bytes <= BYTES_A_DAY and save_interval_s(charter, size_bytes) <= charter.training.round_seconds


def recent_steps_bytes(charter: Charter) -> int:
    """Return what a trainer with its own text writes in each round to keep its recent steps, or 0 if it keeps none."""
    size_bytes = _FLOAT32_BYTES * charter.model.parameters
    makes_steps = charter.training.mode == "diloco"
    return size_bytes if charter.model.is_adapter and makes_steps and fits_every_round(charter, size_bytes) else 0


def checkpoint_rounds(charter: Charter, state_bytes: float, results_bytes: float) -> int:
    """Return how many rounds to leave between two checkpoints, or 0 if the run has no budget.

    This is the interval that keeps within the budget, shortened if a restart would have too much to replay.
    `results_bytes` is the size of one round's results.
    """
    if not charter.training.round_seconds:
        return 0
    rounds_for_budget = math.ceil(save_interval_s(charter, state_bytes) / charter.training.round_seconds)
    max_replayed_rounds = int(_MAX_STATES_REPLAYED * state_bytes / results_bytes)
    return min(rounds_for_budget, max_replayed_rounds)
