"""Finds silent peers: peers that owe something, send nothing, and do not answer questions either.

This tells dead, hanging or disconnected peers from slow or busy ones, within seconds and whatever the size of the
model. A peer that answers but sends nothing is given up after a while, unless it may have to wait for other peers. Only
runs whose charter names the slowest link (`deadlines.slowest_bps`) use this, because their deadlines may be long.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Set

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError

QUIET_S = 4.0
"""A peer that has sent nothing for so long is asked whether it is there."""
_QUIET_BEATS = 4
_LOOK_EVERY_S = 1.0
_ANSWER_LIMIT_S = 3.0
_MISSED = 3
"""A peer counts as dead after this many questions in a row without an answer or any other frame from it."""
_ASKED_AT_ONCE = 16
"""The most peers asked at one look. The others follow later, so busy peers are not asked often."""


class Silence:
    """One peer's watch over the peers that it waits for."""

    def __init__(self, caller: Caller, undialable: Set[PeerId], on_silent: Callable[[PeerId], None]) -> None:
        """`on_silent` is called with each silent peer. Peers that cannot be dialled are not asked questions."""
        self._caller = caller
        self._undialable = undialable
        self._on_silent = on_silent
        self._came_s: dict[PeerId, float] = {}
        """When a peer last sent something that was due, or began to owe something."""
        self._heard_s: dict[PeerId, float] = {}
        """The same, but answers to questions count as well."""
        self._missed: Counter[PeerId] = Counter()

    def heard(self, peer: PeerId) -> None:
        """Notes that a peer has sent something that was due."""
        self._came_s[peer] = monotonic_s()
        self._is_there(peer)

    async def watch(self, awaited: Callable[[], Mapping[PeerId, float]], beat_s: float = 0.0) -> None:
        """Watches until cancelled.

        Args:
            awaited: the peers that owe something now, each with the seconds for which it may send nothing but answers.
            beat_s: `Run.beat_s`. In long rounds, owners with full uplinks get fewer questions.
        """
        quiet_s = max(QUIET_S, _QUIET_BEATS * beat_s)
        due: Mapping[PeerId, float] = {}
        while True:
            await asyncio.sleep(max(_LOOK_EVERY_S, beat_s))
            before, due, now_s = due, awaited(), monotonic_s()
            for peer in due.keys() - before.keys():
                self.heard(peer)  # this peer owed nothing until now
            for peer, limit_s in due.items():
                if now_s - self._came_s[peer] > limit_s:
                    self._on_silent(peer)
            quiet = [peer for peer in due.keys() - self._undialable if now_s - self._heard_s[peer] >= quiet_s]
            quiet.sort(key=lambda peer: (self._heard_s[peer], peer))
            await asyncio.gather(*(self._ask(peer) for peer in quiet[:_ASKED_AT_ONCE]))

    async def _ask(self, peer: PeerId) -> None:
        asked_s = monotonic_s()
        try:
            await self._caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ANSWER_LIMIT_S)
        except ProtocolError:
            pass  # a peer that refuses is there
        except StreamLostError:
            if self._heard_s[peer] > asked_s:
                return
            self._missed[peer] += 1
            if self._missed[peer] == _MISSED:
                self._on_silent(peer)
            return
        self._is_there(peer)

    def _is_there(self, peer: PeerId) -> None:
        self._heard_s[peer] = monotonic_s()
        self._missed.pop(peer, None)
