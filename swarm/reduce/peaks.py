"""Remembers each peer's *peak*, the largest root mean square among the recent chunks that it has sent to this owner.

Most peers leave some chunks idle, such as the rows of foreign tokens, rare experts and frozen layers. The median length
in such a chunk says nothing about the length of an honest update. Peaks do, because every peer trains somewhere, so
`length_guard.py` compares them instead.

Updates shrink during a run, so peaks must expire. Their age is counted in *sweeps*, where a sweep is as many rounds as
it takes to average every layer once. A peak thus outlasts the rounds in which only idle layers are averaged.
"""

from collections.abc import Collection

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId

_SWEEPS_PER_PERIOD = 4
"""A peak lasts for one to two such periods, because an owner of few chunks does not see a busy one in every round."""


class Peaks:
    """The peaks of all peers in the current period and in the previous one."""

    def __init__(self) -> None:
        self._training = Training()
        self._period = 0
        self._current: dict[PeerId, float] = {}
        self._previous: dict[PeerId, float] = {}

    @property
    def presumed_rms(self) -> float:
        """The peak to assume for a peer that has sent only zeros. An Adam step moves a weight by about its rate."""
        return self._training.inner_lr * self._training.inner_steps

    def begin(self, sweep: int, training: Training) -> None:
        """Start an attempt in the sweep with this number, and forget the peaks that have expired."""
        self._training = training
        period = sweep // _SWEEPS_PER_PERIOD
        if period != self._period:
            self._period = period
            self._previous = self._current
            self._current = {}

    def observe(self, peers: Collection[PeerId], rms: float) -> float:
        """Record one chunk of a peer or a group, and return its peak, which is at least `rms`.

        A group's peak is the lowest among its peers, because a higher one may stem from an earlier group.
        """
        for peer in peers:
            self._current[peer] = max(self._current.get(peer, 0.0), rms)
        peaks = (max(self._current[peer], self._previous.get(peer, 0.0)) for peer in peers)
        return min(peaks, default=rms)
