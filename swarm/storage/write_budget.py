"""Limits how often a peer saves its large vectors, so that a volunteer's SSD does not wear out.

The budget applies if the charter sets `training.round_seconds`, so that the number of rounds in a day is known:

- Checkpoints of the state may write `BYTES_A_DAY`, and those of the inner optimizer may write as much again.
- The residual changes in every round, so a copy from an earlier round is useless. It is therefore saved in every round
  if that fits into `BYTES_A_DAY`, and otherwise only when the peer leaves.
- An adapter's recent steps, which a build uses, are kept only if saving them in every round fits into `BYTES_A_DAY`.

Other runs have no budget. Their only limit is that a residual larger than `BYTES_A_DAY` is saved only on leaving.

The functions are pure, and this module does not import numpy.
"""

import math

from swarm.charter.manifest import Charter

BYTES_A_DAY = 16e9
DAY_S = 86_400.0
_FLOAT32_BYTES = 4
_MAX_STATES_REPLAYED = 2
"""After a restart, a peer replays the results of all rounds since its last checkpoint. A checkpoint is due, even if it
exceeds the budget, before those results add up to more than this many times the size of the state."""


def save_interval_s(charter: Charter, size_bytes: float) -> float:
    """Return the interval at which saves of this size use up the daily budget, or 0 if the run has no budget."""
    if not charter.training.round_seconds:
        return 0.0
    return DAY_S * size_bytes / BYTES_A_DAY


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
