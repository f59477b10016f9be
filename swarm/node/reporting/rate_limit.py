"""Limits how often a node answers requests for its figures, because rounds take priority."""

from collections import OrderedDict

from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MIN_INTERVAL_S = 0.5
"""A caller that asks more often than this is told to wait."""
MAX_ANSWERS_PER_S = 32
TOO_OFTEN = "too_often"
ASK_LATER = wire.Refusal(TOO_OFTEN, f"at most once in {MIN_INTERVAL_S:g} s")
_MAX_TRACKED_CALLERS = 1024


class RateLimit:
    """The limits on one kind of request, for each caller and in total."""

    def __init__(self) -> None:
        self._last_answered_s: OrderedDict[PeerId, float] = OrderedDict()
        self._current_second = 0
        self._answers_this_second = 0

    def take_turn(self, peer: PeerId) -> bool:
        """Count an answer against the rate limits, or return False if this caller or all together ask too often."""
        now_s = monotonic_s()
        if int(now_s) != self._current_second:
            self._current_second = int(now_s)
            self._answers_this_second = 0
        if self._answers_this_second >= MAX_ANSWERS_PER_S:
            return False
        last_s = self._last_answered_s.get(peer)
        if last_s is not None and now_s - last_s < MIN_INTERVAL_S:
            return False

        self._answers_this_second += 1
        self._last_answered_s[peer] = now_s
        self._last_answered_s.move_to_end(peer)
        if len(self._last_answered_s) > _MAX_TRACKED_CALLERS:
            self._last_answered_s.popitem(last=False)
        return True
