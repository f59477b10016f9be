"""Watches the secure sums of a simulated swarm, and fails as soon as a peer breaks one of their safety rules.

In a secure sum, each contributor sends its update in masked *parts*. Most masks cancel in the sum, but each peer also
adds a *self-mask*. It may reveal that only after everybody in the sum has signed the same list in an `AllKeptIs` frame.
From then on its update is *spent*, and must never enter another sum.
"""

from dataclasses import dataclass, field

import numpy as np
import pytest

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.sums import MaskedSums
from swarm.round.outcome import Offer
from swarm.round.schemes.masking import Masking
from swarm.vector.secure_codes import Codes
from tests.simulated.swarm_helpers import frame_kind, number_of, round_context
from tests.simulation import Simulation


@dataclass
class SecureSumTap:
    """Inspects every frame, once it is set as the network's `on_frame`.

    If `source` is given, the tap also kills that peer when it sends its `nth` frame of the given `kind`.
    """

    sim: Simulation
    kind: str = ""
    source: PeerId | None = None
    nth: int = 1
    signed_lists: dict[tuple[bytes, PeerId], tuple[int, ...]] = field(default_factory=dict)
    """For each sum and peer, the contributors that it has signed as missing."""
    revealed: dict[PeerId, list[bytes]] = field(default_factory=dict[PeerId, list[bytes]])
    """For each peer, the sums for which it has revealed a self-mask."""
    parts: list[tuple[PeerId, wire.Part]] = field(default_factory=list[tuple[PeerId, wire.Part]])
    """Every masked part, with its sender."""
    has_struck: bool = False

    def on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        kind = frame_kind(frame)
        if kind == "AllKeptIs":
            sealed = wire.decode(frame, wire.AllKeptIs).statement
            ack = wire.unseal(sealed, wire.AllKept)
            first_list = self.signed_lists.setdefault((ack.group, sealed.author), ack.missing)
            assert ack.missing == first_list, "a peer has signed two lists"
        elif kind == "SelfMaskIs":
            self._check_self_mask(source, wire.decode(frame, wire.SelfMaskIs).statement)
        elif kind == "Part":
            self.parts.append((source, wire.decode(bytes(frame), wire.Part)))

        if kind == self.kind and source == self.source and not self.has_struck:
            self.nth -= 1
            if self.nth <= 0:
                self.has_struck = True
                self.sim.kill(number_of(self.sim, source))

    def _check_self_mask(self, sender: PeerId, sealed: wire.Sealed) -> None:
        self_mask = wire.unseal(sealed, wire.SelfMask)
        sum_id = self_mask.group
        missing = tuple(index for index, _seed in self_mask.pair_seeds)
        for peer in self._survivors(sender, sum_id, missing):
            assert self.signed_lists.get((sum_id, peer)) == missing, "a self-mask went out before all had acknowledged"

        sums = self.revealed.setdefault(sealed.author, [])
        if sum_id not in sums:
            sums.append(sum_id)

    def _survivors(self, peer: PeerId, sum_id: bytes, missing: tuple[int, ...]) -> set[PeerId]:
        """Return the contributors that remain in a peer's current sum, which must be `sum_id`."""
        reduction = round_context(self.sim, number_of(self.sim, peer)).aggregator.reduction
        assert reduction is not None
        assert isinstance(reduction.sums, MaskedSums)
        driver = reduction.sums.driver
        assert driver.masking_groups.sum_id == sum_id
        contributors = driver.masking_group if driver.run.masks_in_groups else driver.masking_groups.contributors
        return {reduction.roster.peers[index] for index in contributors.difference(missing)}


def committed_mean(sim: Simulation, round_number: int, number: int = 0) -> np.ndarray:
    """Return a round's mean at one peer, in a run whose codec is float32."""
    chunks = sim.peers[number].disk.results[sim.decided(number, round_number).digest]
    return np.concatenate([np.frombuffer(chunk, "<f4") for chunk in chunks])


def record_quantised_parts(monkeypatch: pytest.MonkeyPatch) -> dict[tuple[bytes, int, int], np.ndarray]:
    """Record the values that each masked part stands for, by its roster's digest, its peer's index and its chunk."""
    quantised: dict[tuple[bytes, int, int], np.ndarray] = {}
    real_masked = MaskedParts.masked

    def masked(parts: MaskedParts, chunk: int) -> Codes:
        key = parts.driver.roster.digest, parts.driver.index, chunk
        quantised[key] = parts._own_part(chunk) - parts._recompute_part_error(chunk)
        return real_masked(parts, chunk)

    monkeypatch.setattr(MaskedParts, "masked", masked)
    return quantised


def track_spent_updates(monkeypatch: pytest.MonkeyPatch) -> set[tuple[PeerId, bytes]]:
    """Fail if a spent update enters another sum. Return a set that fills with the spent updates and their peers."""
    spent: set[tuple[PeerId, bytes]] = set()
    current_updates: dict[SecurePeerState, tuple[PeerId, bytes]] = {}
    real_make_driver = Masking.make_driver
    real_spend = SecurePeerState.spend

    def make_driver(masking: Masking, offer: Offer | None) -> SecureSumDriver:
        if offer is not None:
            update = (masking._peer.me, offer.x_N.tobytes())
            assert update not in spent, "a spent update in another sum"
            current_updates[masking._masks] = update
        return real_make_driver(masking, offer)

    async def spend(state: SecurePeerState, round_number: int) -> None:
        # A peer that dies during this call has not revealed its self-mask yet.
        await real_spend(state, round_number)
        spent.add(current_updates[state])

    monkeypatch.setattr(Masking, "make_driver", make_driver)
    monkeypatch.setattr(SecurePeerState, "spend", spend)
    return spent
