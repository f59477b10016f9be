"""Detects silent peers, which owe this peer something but neither send it nor answer probes.

A probe is a request for the peer's status. It tells a dead, hanging or disconnected peer from a slow or busy one within
seconds, whatever the size of the model. The all-reduce and a round's leader use this (`deadline_rule.py`).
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

# A peer is probed once it has sent nothing for `QUIET_S`, or for `_QUIET_BEATS` heartbeats if that is longer.
QUIET_S = 4.0
_QUIET_BEATS = 4
_CHECK_INTERVAL_S = 1.0
_PROBE_LIMIT_S = 3.0
_MAX_MISSED_PROBES = 3
"""A peer counts as dead after this many consecutive probes without an answer or any other frame from it."""
_MAX_PROBES_PER_CHECK = 16
"""Further quiet peers wait for a later check, so that busy peers are not probed often."""

Awaited = Callable[[], Mapping[PeerId, float]]
"""Returns the peers that owe something now, each with how long it may do nothing but answer probes."""


class SilenceDetector:
    """Watches the peers that this peer is waiting for, and reports those that have fallen silent.

    Args:
        caller: Sends the probes.
        undialable: Peers that cannot be probed, because they accept no connections.
        on_silent: Called with each peer that misses several probes, or that sends nothing useful for too long.
    """

    def __init__(self, caller: Caller, undialable: Set[PeerId], on_silent: Callable[[PeerId], None]) -> None:
        self._caller = caller
        self._undialable = undialable
        self._on_silent = on_silent
        self._last_delivery_s: dict[PeerId, float] = {}
        """When each peer last sent something that it owed, or began to owe something."""
        self._last_alive_s: dict[PeerId, float] = {}
        """Like `_last_delivery_s`, except that answers to probes count as well."""
        self._missed_probes: Counter[PeerId] = Counter()

    def heard(self, peer: PeerId) -> None:
        """Note that a peer has sent something that it owed."""
        self._last_delivery_s[peer] = monotonic_s()
        self._mark_alive(peer)

    async def watch(self, awaited: Awaited, beat_s: float = 0.0) -> None:
        """Check the awaited peers regularly, until cancelled. A long heartbeat, `beat_s`, makes probes rarer."""
        quiet_s = max(QUIET_S, _QUIET_BEATS * beat_s)
        limits_s: Mapping[PeerId, float] = {}
        while True:
            await asyncio.sleep(max(_CHECK_INTERVAL_S, beat_s))
            previously_awaited = limits_s.keys()
            limits_s = awaited()
            now_s = monotonic_s()

            for peer in limits_s.keys() - previously_awaited:
                self.heard(peer)  # it owed nothing until now, so its time starts here
            for peer, limit_s in limits_s.items():
                if now_s - self._last_delivery_s[peer] > limit_s:
                    self._on_silent(peer)

            dialable = limits_s.keys() - self._undialable
            quiet = [peer for peer in dialable if now_s - self._last_alive_s[peer] >= quiet_s]
            quiet.sort(key=lambda peer: (self._last_alive_s[peer], peer))
            await asyncio.gather(*(self._probe(peer) for peer in quiet[:_MAX_PROBES_PER_CHECK]))

    async def _probe(self, peer: PeerId) -> None:
        probed_s = monotonic_s()
        try:
            await self._caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _PROBE_LIMIT_S)
        except ProtocolError:
            pass  # a peer that refuses is alive
        except StreamLostError:
            if self._last_alive_s[peer] > probed_s:
                return  # another frame arrived in the meantime
            self._missed_probes[peer] += 1
            if self._missed_probes[peer] == _MAX_MISSED_PROBES:
                self._on_silent(peer)
            return
        self._mark_alive(peer)

    def _mark_alive(self, peer: PeerId) -> None:
        self._last_alive_s[peer] = monotonic_s()
        self._missed_probes.pop(peer, None)
