"""Estimates how long a run's bytes take on the slowest link and machine that its rounds wait for.

A charter may name that link (`deadlines.slowest_bps`). Its deadlines are then *scaled*: they grow by these times, and
so with the size of the model. With unscaled deadlines, all of these times are 0. `Run` offers them as properties.
"""

from swarm.charter.manifest import Deadlines

_PASS_TIMES_FASTER = 100
"""A machine passes over its state at least this many times as fast as the charter's slowest link carries bytes. At 10
Mbit/s that is 125 MB per second, for hashing, arithmetic and disk together."""
_MAX_PASS_BYTES_PER_S = 500e6
"""The fastest pass that is assumed, because a fast link does not make the processor or the disk faster."""


def transfer_s(deadlines: Deadlines, size_bytes: int) -> float:
    """Return how long the slowest link takes to carry this many bytes."""
    return 8 * size_bytes / deadlines.slowest_bps if deadlines.are_scaled else 0.0


def local_pass_s(deadlines: Deadlines, size_bytes: int) -> float:
    """Return how long the slowest machine takes to hash, compute or store this many bytes."""
    estimate_s = transfer_s(deadlines, size_bytes) / _PASS_TIMES_FASTER
    if estimate_s == 0:
        return 0.0
    return max(estimate_s, size_bytes / _MAX_PASS_BYTES_PER_S)
