"""Acceptance tests with misbehaving peers and faulty documents in a running swarm.

Each case is refused or aborted with a reason code. A tap on the network checks that no forbidden frame was sent.
"""

import asyncio
import math
from typing import NamedTuple

import msgspec
import numpy as np
import pytest

from swarm import events
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, decode, encode
from swarm.charter.manifest import QualityVotes
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.parts import MaskedParts
from swarm.round.attempts.followers import FollowerConnection
from tests.charters import consortium_charter
from tests.governing import change_charter, make_amendment, make_revocation
from tests.simulated.chaos.rogue import omit_one_join
from tests.simulated.swarm_helpers import (
    frame_kind,
    id_of,
    in_virtual_time,
    number_of,
    refusal_reasons,
    round_context,
    start_peers,
    start_swarm,
    swarm_events,
)
from tests.simulation import AGE_AT_START_S, MEMBER_KEYS, REGIONS, Simulation

TRAINING_FRAMES = {"Part", "Sum", "ChunkResult", "SelfMaskIs", "StateIs", "StateChunk", "CastQuality"}
"""The kinds of frames that carry results of training, or unmask them. A part is a chunk of one peer's update."""


class SentFrame(NamedTuple):
    at_s: float
    source: PeerId
    target: PeerId
    kind: str


class NetworkTap:
    """Records every frame that goes from one peer to another."""

    def __init__(self, sim: Simulation) -> None:
        self.frames: list[SentFrame] = []
        sim.network.on_frame = self._record

    def _record(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        self.frames.append(SentFrame(asyncio.get_running_loop().time(), source, target, frame_kind(frame)))

    def kinds_sent_to(self, target: PeerId, since_s: float = 0.0, until_s: float = math.inf) -> set[str]:
        return {frame.kind for frame in self.frames if frame.target == target and since_s <= frame.at_s < until_s}


@in_virtual_time
async def test_tap_sees_parts_and_results() -> None:
    """Without this, the other tests could pass because the tap sees nothing."""
    sim = Simulation(consortium_charter(3), seed=1)
    tap = NetworkTap(sim)

    await start_peers(sim, range(3))
    await sim.until_round(2)

    assert {"Part", "ChunkResult"} <= tap.kinds_sent_to(id_of(0))
    await sim.finish()


@in_virtual_time
async def test_peer_is_refused_after_its_passport_expires_mid_round() -> None:
    expires_at_s = 5.0
    last_round_is_over_at_s = 13.0  # the peer may finish the round in which its passport expires
    others = (0, 1, 2)
    # A run that tolerates faults would leave the peer out ten minutes before its passport expires.
    sim = Simulation(consortium_charter(4, members=4, faults=0), seed=8)
    tap = NetworkTap(sim)
    await start_peers(sim, others)
    expiring = await sim.start(3, expires_in_s=AGE_AT_START_S + expires_at_s)

    await sim.until_round(1)
    await asyncio.sleep(last_round_is_over_at_s - asyncio.get_running_loop().time())
    later_rounds = range(sim.committed(0) + 1, sim.committed(0) + 4)
    await sim.until_round(later_rounds[-1], *others)

    assert tap.kinds_sent_to(expiring.id, until_s=expires_at_s) & TRAINING_FRAMES, "it took part at first"
    assert not tap.kinds_sent_to(expiring.id, since_s=last_round_is_over_at_s) & TRAINING_FRAMES
    assert "not admitted: expired" in refusal_reasons(sim, others)
    for round_number in later_rounds:
        assert expiring.id not in sim.decided(0, round_number).roster.peers
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_chunk_owner_of_a_revoked_member_receives_no_more_training_data() -> None:
    others = (0, 1, 2, 3)
    sim = Simulation(consortium_charter(5, members=5), seed=3)
    tap = NetworkTap(sim)
    await start_peers(sim, range(5))
    await sim.until_round(2)
    revoked_id = id_of(4)
    assert "Part" in tap.kinds_sent_to(revoked_id), "it owns a chunk at first"

    # The other four members revoke its member. That takes effect within two rounds.
    revocation = make_revocation(sim.run_info.id, MEMBER_KEYS[4].peer_id, signers=MEMBER_KEYS[:4])
    await sim.peers[2].store.save_document("revoked.json", revocation)
    effective_round = sim.committed(0) + 2
    await sim.until_round(effective_round, *others)
    effective_at_s = asyncio.get_running_loop().time()
    await sim.until_round(effective_round + 3, *others)

    assert not tap.kinds_sent_to(revoked_id, since_s=effective_at_s) & TRAINING_FRAMES
    assert "not admitted: revoked" in refusal_reasons(sim, others)
    last = sim.decided(0, effective_round + 3)
    assert revoked_id not in last.roster.peers
    assert last.value.epoch == 0, "a revocation does not amend the charter"
    sim.check()
    await sim.finish()


def forge_amendments(rules: Rules) -> dict[str, bytes]:
    """Return amendments that lack the signatures of all three members, or that change what no amendment may."""
    all_members = MEMBER_KEYS[:3]
    strangers = [Identity.from_seed(bytes([77, n]) + bytes(30)) for n in range(3)]

    def let_single_updates_cross(signers: tuple[Identity, ...] | list[Identity]) -> bytes:
        return make_amendment(rules, signers, reduce={"min_contributors": 1, "single_update_may_cross": True})

    harmless = decode(make_amendment(rules, all_members))
    unsigned = decode(let_single_updates_cross(signers=()))
    assert isinstance(harmless, SignedAmendment)
    assert isinstance(unsigned, SignedAmendment)
    return {
        "too few": let_single_updates_cross(MEMBER_KEYS[:2]),
        "one member twice": let_single_updates_cross((MEMBER_KEYS[0], MEMBER_KEYS[0], MEMBER_KEYS[1])),
        "strangers": let_single_updates_cross(strangers),
        "signatures of another one": encode(msgspec.structs.replace(unsigned, signatures=harmless.signatures)),
        "a fixed rule": make_amendment(rules, all_members, training={"mode": "gradient"}),
        "a region moved": make_amendment(rules, all_members, regions=REGIONS[:1]),
    }


@in_virtual_time
async def test_forged_amendment_is_refused_and_not_forwarded() -> None:
    sim = await start_swarm(consortium_charter(3, members=3, regions=REGIONS), seed=5, until_round=1)
    tap = NetworkTap(sim)
    forgeries = forge_amendments(sim.run_info.rules)

    # Peer 1 finds them in its state folder, and peer 0 gets them from peer 2.
    for name, data in forgeries.items():
        await sim.peers[1].store.save_document(f"{name}.json", data)
    await round_context(sim, 2).peer.push([id_of(0)], wire.PushDocuments(tuple(forgeries.values())))
    await sim.until_round(sim.committed(0) + 3)

    for number in (0, 1):
        refusals = sim.peers[number].events_of(events.DocumentRefused)
        assert {refusal.code for refusal in refusals} == {"refused"}
        assert len(refusals) >= 4
    pushes = [(frame.source, frame.target) for frame in tap.frames if frame.kind == "PushDocuments"]
    assert pushes == [(id_of(2), id_of(0))], "only this test has sent them"
    for number in sim.peers:
        assert round_context(sim, number).run.rules == sim.run_info.rules
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_leader_that_signs_conflicting_rosters_gets_no_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first leader of round 2 sends half of the peers another roster. The next leader's attempt decides."""
    peers = 6
    sim = Simulation(consortium_charter(peers), seed=17, rounds=3)
    real_send = FollowerConnection.send
    deceived = set[PeerId]()

    def send(follower: FollowerConnection, frame: wire.Frame) -> None:
        is_rogues_attempt = follower.join.round == 2 and follower.join.ballot.attempt == 1
        if isinstance(frame, wire.RosterClosed) and is_rogues_attempt and len(deceived) < peers // 2:
            frame = omit_one_join(sim, frame, recipient=follower.peer)
            deceived.add(follower.peer)
        real_send(follower, frame)

    monkeypatch.setattr(FollowerConnection, "send", send)

    await start_peers(sim, range(peers))
    await sim.until_round(3)

    assert len(deceived) == peers // 2
    for peer_id in deceived:
        assert "a part that was signed for another roster or chunk" in refusal_reasons(sim, [number_of(sim, peer_id)])
    commits = [commit for commit in swarm_events(sim, events.RoundCommitted) if commit.round == 2]
    assert len(commits) == peers
    assert all(commit.attempt > 1 for commit in commits)
    assert len({sim.decided(number, 2).digest for number in sim.peers}) == 1
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_wrong_mask_that_passes_the_range_check_is_rejected_by_quality_votes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In round 2, one peer shifts all its masked codes a little. A secure sum can neither notice that nor trace it."""
    peers = 6
    liar_id = id_of(1)
    charter = consortium_charter(peers, is_secure=True, regions=REGIONS)
    sim = Simulation(change_charter(charter, quality=QualityVotes(tolerance_percent=5.0)), seed=13, rounds=3)
    real_masked = MaskedParts.masked

    def loss_that_notices_a_shift(base_N: np.ndarray) -> float:
        return 1.0 + abs(float(base_N.mean()))

    def mask_wrongly_in_round_2(parts: MaskedParts, chunk: int) -> np.ndarray:
        codes_n = real_masked(parts, chunk)
        roster = parts.driver.roster
        if roster.peers[parts.driver.index] == liar_id and roster.round == 2:
            return codes_n + np.uint8(20)
        return codes_n

    sim.scores = dict.fromkeys(range(peers), loss_that_notices_a_shift)
    monkeypatch.setattr(MaskedParts, "masked", mask_wrongly_in_round_2)

    for number in range(peers):
        await sim.start(number, jurisdiction="DE" if number < peers // 2 else "JP")
    await sim.until_round(3)

    before, spoilt, after = (sim.decided(0, round_number).value for round_number in (1, 2, 3))
    assert not before.is_rejected
    assert spoilt.is_rejected
    assert not after.is_rejected
    assert spoilt.state_digest == before.state_digest
    assert len(spoilt.quality) == peers
    for peer in sim.peers.values():
        (rejection,) = peer.events_of(events.RoundRejected)
        assert rejection.round == 2
        assert rejection.rejecting == peers
        assert not peer.events_of(events.SecureSumEnded), "the range check saw nothing"
    sim.check()
    await sim.finish()
