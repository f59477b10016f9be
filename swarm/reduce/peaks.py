"""The largest root mean square of each peer's recent chunks, as one owner saw them.

Most peers leave some chunks idle: rows of foreign tokens, rare experts, frozen layers. The median length there says
nothing about the length of an honest update. Peaks do, since every peer trains somewhere.
"""

from collections.abc import Collection

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId

_SPAN_ROUNDS = 4
"""A peak lasts for one to two such spans. An owner of few chunks does not see busy ones in every round."""


class Peaks:
    """One peer's memory of how large updates get."""

    def __init__(self) -> None:
        self._training = Training()
        self._span = 0
        self._newer: dict[PeerId, float] = {}
        self._older: dict[PeerId, float] = {}

    @property
    def presumed_rms(self) -> float:
        """Stands in for the peak of a peer that gave only zeros. An Adam step moves a weight by about its rate."""
        return self._training.inner_lr * self._training.inner_steps

    def begin(self, round_number: int, training: Training) -> None:
        """Forgets old peaks at the start of an attempt, since updates shrink during a run."""
        self._training = training
        if (span := round_number // _SPAN_ROUNDS) != self._span:
            self._span, self._older, self._newer = span, self._newer, {}

    def see(self, peers: Collection[PeerId], rms: float) -> float:
        """Takes in one chunk of a peer or a group. Returns the peak, which is at least `rms`.

        A group has the lowest peak of its peers, because a higher one may stem from an earlier group.
        """
        for peer in peers:
            self._newer[peer] = max(self._newer.get(peer, 0.0), rms)
        return min((max(self._newer[peer], self._older.get(peer, 0.0)) for peer in peers), default=rms)
