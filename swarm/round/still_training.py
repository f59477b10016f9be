"""Tells which electors are still at their inner steps, by their own announcements.

Peers are unequal, and a round may take hours. A peer that is ready before a quorum can be has to wait. It must not give
up its leader, fail attempts, or report missing peers.

Nor must it wait for dead peers. So an announcement counts only for a short while unless it is renewed, whatever the
DHT still shows. A trainer that hangs looks like a slow one, so every wait has a limit.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass, field

from swarm.identity.peer_id import PeerId
from swarm.net import wire

RENEWED_WITHIN_S = 30.0
"""Peers announce themselves every few seconds. The DHT keeps an announcement for this long."""


@dataclass
class StillTraining:
    """The announcements of a run, as one peer has seen them."""

    _renewed: dict[PeerId, tuple[float, float]] = field(default_factory=dict[PeerId, tuple[float, float]])
    """For each author, the time in its newest announcement, and this peer's time when that arrived."""

    doubted: set[PeerId] = field(default_factory=set[PeerId])
    """Peers whose announcements are not believed."""

    def of_round(
        self, peers: Set[PeerId], announced: Mapping[PeerId, wire.Announcement], round_number: int, now_s: float
    ) -> frozenset[PeerId]:
        """Those of `peers` that have lately announced that they train for this round."""
        entries = {peer: announced[peer] for peer in peers & announced.keys()}
        for peer, entry in entries.items():
            known = self._renewed.get(peer)
            if known is None or entry.at > known[0]:
                self._renewed[peer] = entry.at, now_s
        return frozenset(
            peer
            for peer, entry in entries.items()
            if (entry.round, entry.phase) == (round_number, "training")
            and now_s - self._renewed[peer][1] <= RENEWED_WITHIN_S
            and peer not in self.doubted
        )
