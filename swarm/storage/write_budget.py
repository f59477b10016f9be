"""Says how often a peer saves its large vectors, so that a volunteer's SSD lasts. Pure, and without numpy.

Where the charter says how long rounds take, the state and the inner optimizer's state may each cause `BYTES_A_DAY` of
writes. A residual is stale after the next round, so it is saved in every round or only at the end. Other runs have no
budget, but they too save a residual of more than `BYTES_A_DAY` only at the end.
"""

import math

from swarm.charter.manifest import Charter

BYTES_A_DAY = 16e9
DAY_S = 86_400.0
_MAX_STATES_REPLAYED = 2
"""Results since the last checkpoint stay on the disk, and a restart replays them. They take at most so many states."""


def pause_s(charter: Charter, size_bytes: float) -> float:
    """The least time from one save of so many bytes to the next."""
    return DAY_S * size_bytes / BYTES_A_DAY if charter.training.round_seconds else 0.0


def fits_every_round(charter: Charter, size_bytes: float) -> bool:
    return size_bytes <= BYTES_A_DAY and pause_s(charter, size_bytes) <= charter.training.round_seconds


def checkpoint_rounds(charter: Charter, state_bytes: float, results_bytes: float) -> int:
    """The least number of rounds from one checkpoint to the next. `results_bytes` are those of one round."""
    if not charter.training.round_seconds:
        return 0
    by_budget = math.ceil(pause_s(charter, state_bytes) / charter.training.round_seconds)
    return min(by_budget, int(_MAX_STATES_REPLAYED * state_bytes / results_bytes))
