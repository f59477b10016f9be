"""Tests of the quality floor under faults: a rejection is an ordinary record, and all peers keep the same base."""

import asyncio

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.quality import tally
from swarm.chain.records import Record, Value, read_value, value_digest
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import QualityVotes
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.long import LONG
from tests.simulated.chaos.quality_votes import RULE, falling_loss, quality_charter, rising_loss, start_scoring_swarm
from tests.simulation import Simulation, make_charter, peer_identity


def test_rejected_candidate_keeps_the_base_and_uses_up_its_round_number() -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({0: rising_loss, 1: rising_loss, 2: falling_loss}, quality_charter(3))
        await sim.until_round(3)
        await sim.finish()
        sim.check()
        position = ChainPosition.genesis(sim.run_info)
        for number in (1, 2, 3):
            decided = position.verify(sim.run_info, sim.decided(0, number).record)
            value = decided.value
            assert value.is_rejected
            assert len(value.quality) == 3
            assert value.state_digest == value.base_digest == position.state_digest != value.candidate
            position = ChainPosition.after(sim.run_info, decided)
        for peer in sim.peers.values():
            assert not peer.events_of(events.RoundCommitted)
            reported = peer.events_of(events.RoundRejected)
            assert [event.round for event in reported[:3]] == [1, 2, 3]
            assert (reported[0].rejecting, reported[0].accepting, reported[0].silent) == (2, 1, 0)

    run_virtual(main())


def test_candidate_accepted_by_half_of_the_members_is_committed_with_the_votes() -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({0: falling_loss, 1: rising_loss}, quality_charter(2))
        await sim.until_round(3)
        await sim.finish()
        sim.check()
        for number in (1, 2, 3):
            value = sim.decided(0, number).value
            assert not value.is_rejected
            assert value.state_digest == value.candidate
            votes = {sealed.author: wire.unseal(sealed, wire.QualityVote) for sealed in value.quality}
            assert votes[sim.peers[0].id].accepts
            assert not votes[sim.peers[1].id].accepts
            assert (votes[sim.peers[0].id].change_percent or 0) < 0 < (votes[sim.peers[1].id].change_percent or 0)

    run_virtual(main())


@pytest.mark.parametrize("silence", ["accept", "reject"])
def test_silence_counts_as_the_charter_says(silence: str) -> None:
    async def main() -> None:
        rule = QualityVotes(silence="accept" if silence == "accept" else "reject")
        sim = await start_scoring_swarm({0: falling_loss}, quality_charter(3, rule))
        await sim.until_round(2)
        await sim.finish()
        sim.check()
        assert sim.decided(0, 2).value.is_rejected == (silence == "reject")
        assert len(sim.decided(0, 2).value.quality) == 1

    run_virtual(main())


def test_a_model_that_diverged_is_rejected() -> None:
    async def main() -> None:
        def diverges(base_N: np.ndarray) -> float:
            return 1.0 if np.array_equal(base_N, sim.initial_weights()) else float("inf")

        sim = Simulation(quality_charter(3), seed=1)
        sim.scores.update({0: diverges, 1: diverges})
        for number in range(3):
            await sim.start(number)
        await sim.until_round(2)
        await sim.finish()
        sim.check()
        assert sim.decided(0, 2).value.is_rejected

    run_virtual(main())


def test_members_are_counted_and_not_their_peers() -> None:
    """Three of five peers reject, but once each member's vote is split among its peers, the members are tied."""

    async def main() -> None:
        made = quality_charter(5, members=3)  # peer n is of member n mod 3: 0 and 3, 1 and 4, 2
        sim = await start_scoring_swarm(
            {0: rising_loss, 3: rising_loss, 2: falling_loss, 1: falling_loss, 4: rising_loss}, made
        )
        await sim.until_round(2)
        await sim.finish()
        sim.check()
        reported = sim.peers[0].events_of(events.RoundCommitted)
        assert reported
        assert not sim.decided(0, 1).value.is_rejected

    run_virtual(main())


@LONG
def test_a_newcomer_follows_a_chain_with_rejections_and_kills_lose_none() -> None:
    """Peers die by SIGKILL and come back while some rounds are rejected: one chain, one base, and it replays."""

    async def main(seed: int) -> None:
        sim = Simulation(quality_charter(4), seed=seed)
        numbers = sim.random.sample(range(10_000), 50)

        def moody(base_N: np.ndarray) -> float:
            return float(numbers[int(abs(base_N[0]) * 1e6) % 50])

        sim.scores.update(dict.fromkeys(range(4), moody))
        sim.write_s = lambda: sim.random.uniform(0.0, 0.01)
        for number in range(4):
            await sim.start(number)
        for _ in range(12):
            await asyncio.sleep(sim.random.uniform(0.2, 1.5))
            number = sim.random.randrange(4)
            sim.kill(number)
            await asyncio.sleep(sim.random.uniform(0.0, 1.0))
            await sim.start(number)
        top = max(sim.committed(number) for number in range(4))
        await sim.until_round(top + 2)
        newcomer = await sim.start(4)
        await sim.until_round(top + 4, 4)
        await sim.finish()
        sim.check()
        kinds.update(sim.decided(0, number).value.is_rejected for number in range(1, top + 1))
        assert newcomer.engine is not None

    kinds: set[bool] = set()
    for seed in range(3):
        run_virtual(main(seed))
    assert kinds == {True, False}, "both kinds of rounds must have happened"


def test_a_rejection_that_was_voted_for_is_proposed_again() -> None:
    """The leader dies once a quorum has voted for a rejection. The next leader decides the same value."""

    async def main() -> None:
        sim = Simulation(quality_charter(3), seed=5)
        sim.scores.update({0: rising_loss, 1: rising_loss, 2: rising_loss})
        died: list[int] = []

        def dies_when_a_follower_has_voted(number: int) -> None:
            accepted = [peer for peer in sim.peers.values() if _votes(peer.disk.promises)]
            if len(accepted) >= 2 and not died:
                leader = next(
                    n for n, peer in sim.peers.items() if peer.id == _votes(accepted[0].disk.promises)[0].leader
                )
                died.append(leader)
                values.update(value for peer in accepted for value in _values(peer.disk.promises))
                asyncio.get_running_loop().call_soon(sim.kill, leader)

        values: set[bytes] = set()
        sim.on_write = dies_when_a_follower_has_voted
        for number in range(3):
            await sim.start(number)
        async with asyncio.timeout(60):
            while not died:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        others = [number for number in range(3) if number not in died]
        await sim.until_round(2, *others)
        await sim.start(died[0])
        await sim.until_round(3)
        await sim.finish()
        sim.check()
        decided = sim.decided(others[0], 1)
        assert decided.value.is_rejected
        assert value_digest(wire.decode(decided.record, Record).value) in {value_digest(value) for value in values}

    run_virtual(main())


def _votes(promises: list) -> list[wire.Ballot]:
    return [state.accepted.ballot for state in promises if state.accepted is not None]


def _values(promises: list) -> list[bytes]:
    return [state.accepted.value for state in promises if state.accepted is not None]


def test_a_value_that_does_not_follow_from_its_votes_is_refused() -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({0: rising_loss, 1: rising_loss, 2: falling_loss}, quality_charter(3))
        await sim.until_round(1)
        await sim.finish()
        value = sim.decided(0, 1).value
        position = ChainPosition.genesis(sim.run_info)
        votes = value.quality

        def refused(match: str, **change: object) -> None:
            tampered = wire.encode(msgspec.structs.replace(value, **change))
            with pytest.raises(ProtocolError, match=match):
                position.read(sim.run_info, tampered)

        refused("does not follow", is_rejected=False, state_digest=value.candidate)
        refused("another state", state_digest=value.candidate)
        refused("does not follow", quality=votes[:1])
        refused("a second one", quality=(*votes[:2], votes[0]))
        refused("more quality votes", quality=(*votes, votes[0]))
        refused("something else", candidate=bytes(32))
        stranger = wire.seal(peer_identity(50), wire.unseal(votes[0], wire.QualityVote))
        refused("from outside the roster", quality=(*votes[:2], stranger))
        forged = msgspec.structs.replace(votes[0], author=votes[1].author)
        refused("signature", quality=(forged, *votes[2:]))

    run_virtual(main())


def test_without_a_floor_a_value_carries_no_votes() -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({0: rising_loss, 1: rising_loss, 2: rising_loss}, make_charter(3))
        await sim.until_round(1)
        await sim.finish()
        sim.check()
        value = sim.decided(0, 1).value
        assert (value.quality, value.candidate, value.is_rejected) == ((), b"", False)
        with pytest.raises(ProtocolError, match="without a quality floor"):
            read_value(
                wire.encode(msgspec.structs.replace(value, candidate=bytes(32))),
                sim.run_info,
                VoterSet.genesis(sim.run_info),
                round_number=1,
                previous=b"",
                base_digest=value.base_digest,
            )
        assert isinstance(value, Value)

    run_virtual(main())


def test_tally_splits_a_members_vote_among_its_peers_that_voted() -> None:
    members = {PeerId("a1"): "a", PeerId("a2"): "a", PeerId("a3"): "a", PeerId("b"): "b", PeerId("c"): "c"}
    found = tally(members, {PeerId("a1"): True, PeerId("a2"): False, PeerId("b"): False}, RULE)
    assert (float(found.accepting), float(found.rejecting), found.silent, found.is_rejected) == (0.5, 1.5, 1, False)
    strict = QualityVotes(silence="reject")
    assert tally(members, {PeerId("a1"): True, PeerId("b"): True}, strict).is_rejected is False
    assert tally(members, {PeerId("a1"): True}, strict).is_rejected
    minted = {PeerId(f"b{number}"): "b" for number in range(50)} | members
    against = {peer: False for peer in minted if peer.startswith("b")}
    assert not tally(minted, {**against, PeerId("a1"): True, PeerId("c"): True}, RULE).is_rejected
