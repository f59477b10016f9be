"""Records what the peers of a secure sum send, and which updates they spend."""

from dataclasses import dataclass, field

import msgspec
import pytest

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.sums import MaskedSums
from swarm.round.context import Context
from swarm.round.masking import Masking
from swarm.round.outcome import Offer
from tests.simulation import SimPeer, Simulation


class Tag(msgspec.Struct):
    t: str


@dataclass
class SecureSumTap:
    """Sees every frame, judges those of secure sums, and kills a peer at its n-th frame of a kind."""

    sim: Simulation
    kind: str = ""
    source: PeerId | None = None
    nth: int = 1
    words: dict[bytes, set[PeerId]] = field(default_factory=dict[bytes, set[PeerId]])
    revealed: dict[PeerId, list[bytes]] = field(default_factory=dict[PeerId, list[bytes]])
    parts: list[tuple[PeerId, wire.Part]] = field(default_factory=list[tuple[PeerId, wire.Part]])
    has_struck: bool = False

    def on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        kind = msgspec.msgpack.decode(frame, type=Tag).t
        if kind == "AllKeptIs":
            sealed = wire.decode(frame, wire.AllKeptIs).statement
            self.words.setdefault(wire.unseal(sealed, wire.AllKept).group, set()).add(sealed.author)
        elif kind == "SelfMaskIs":
            sealed = wire.decode(frame, wire.SelfMaskIs).statement
            group = wire.unseal(sealed, wire.SelfMask).group
            assert self.words[group] == self.contributors_of(source, group), "a self-mask before everybody's word"
            if group not in self.revealed.setdefault(sealed.author, []):
                self.revealed[sealed.author].append(group)
        elif kind == "Part":
            self.parts.append((source, wire.decode(bytes(frame), wire.Part)))
        if kind == self.kind and source == self.source and not self.has_struck:
            self.nth -= 1
            if self.nth <= 0:
                self.has_struck = True
                self.sim.kill(next(peer.number for peer in self.sim.peers.values() if peer.id == source))

    def contributors_of(self, source: PeerId, group: bytes) -> set[PeerId]:
        peer = next(peer for peer in self.sim.peers.values() if peer.id == source)
        reduction = context(peer).aggregator.reduction
        assert reduction is not None
        assert isinstance(reduction.sums, MaskedSums)
        masking_groups = reduction.sums.driver.masking_groups
        assert masking_groups.sum_id == group
        return {reduction.roster.peers[participant] for participant in masking_groups.contributors}


def context(peer: SimPeer) -> Context:
    assert peer.engine is not None
    assert peer.engine.ctx is not None
    return peer.engine.ctx


def track_spent_updates(monkeypatch: pytest.MonkeyPatch) -> set[tuple[PeerId, bytes]]:
    """The updates whose self-mask went out, filled as a simulation runs; none of them may enter another sum."""
    spent: set[tuple[PeerId, bytes]] = set()
    stage = Masking.make_driver
    spend = SecurePeerState.spend
    last: dict[SecurePeerState, tuple[PeerId, bytes]] = {}

    def watched(self: Masking, offer: Offer | None) -> SecureSumDriver:
        if offer is not None:
            update = (self._peer.me, offer.x_N.tobytes())
            assert update not in spent, "a spent update in another sum"
            last[self._masks] = update
        return stage(self, offer)

    async def noted(self: SecurePeerState, round_number: int) -> None:
        await spend(self, round_number)  # a death before its end is one before the self-mask
        spent.add(last[self])

    monkeypatch.setattr(Masking, "make_driver", watched)
    monkeypatch.setattr(SecurePeerState, "spend", noted)
    return spent
