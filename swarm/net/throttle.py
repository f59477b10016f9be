"""Limits a node's sending rate, if its operator has set `--upload-limit`. `audited.py` applies it to every frame."""

import asyncio

from swarm.clock import monotonic_s

_MIN_THROTTLED_BYTES = 16 * 1024
_BURST_S = 0.5
"""After an idle period, a throttled node may send this many seconds' worth of bytes at once."""


class Throttle:
    """A limit on a node's sending rate, set by its operator: a token bucket that all its streams share.

    Only large frames wait for their turn. Small ones, such as votes and requests, go at once, and their cost delays
    the next large frame instead.
    """

    def __init__(self, limit_bps: int) -> None:
        self._limit_bps = limit_bps
        self._busy_until_s = 0.0
        """The time at which all bytes so far would have been sent at the limit."""

    async def wait_for_turn(self, size_bytes: int) -> None:
        """Wait until `size_bytes` may be sent."""
        now_s = monotonic_s()
        cost_s = 8 * size_bytes / self._limit_bps
        self._busy_until_s = max(now_s - _BURST_S, self._busy_until_s) + cost_s
        if size_bytes < _MIN_THROTTLED_BYTES or self._busy_until_s <= now_s:
            return

        try:
            await asyncio.sleep(self._busy_until_s - now_s)
        except asyncio.CancelledError:
            self._busy_until_s -= cost_s  # Nothing was sent, so refund the cost.
            raise

    def capped(self, rates_bps: tuple[int, int]) -> tuple[int, int]:
        """Return the upload and download rates that a throttled peer reports, given the measured ones.

        The upload rate never exceeds the limit, and the limit stands in for a rate that has not been measured.
        """
        up_bps, down_bps = rates_bps
        up_bps = up_bps or self._limit_bps
        down_bps = down_bps or self._limit_bps
        return min(up_bps, self._limit_bps), down_bps
