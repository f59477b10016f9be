"""Tests of quality votes: a rejected round is an ordinary record, and all peers keep the same base.

Under a charter with quality votes, each member scores the round's new base, the *candidate*, on its held-out data.
The round's outcome, its *value*, holds these votes. If more than half of the members reject, the old base stays.
A peer with `falling_loss` accepts every candidate, and one with `rising_loss` rejects every one.
"""

import asyncio

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.quality import tally
from swarm.chain.records import Record, Value, read_value
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import QualityVotes
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from tests.charters import consortium_charter
from tests.long import LONG, lab_after
from tests.simulated.chaos.quality_votes import (
    ONE_PERCENT_TOLERANCE,
    falling_loss,
    quality_charter,
    rising_loss,
    start_scoring_swarm,
)
from tests.simulated.swarm_helpers import (
    finish_and_check,
    has_noted,
    id_of,
    ids_of,
    in_virtual_time,
    latest_round,
    number_of,
    refusal_reasons,
    round_context,
    start_peers,
    start_swarm,
    wait_until,
)
from tests.simulation import ELEMENTS, Simulation, initial_weights, peer_identity

TWO_OF_THREE_REJECT = {0: rising_loss, 1: rising_loss, 2: falling_loss}
ALL_THREE_REJECT = {0: rising_loss, 1: rising_loss, 2: rising_loss}


def votes_in(value: Value) -> dict[PeerId, wire.QualityVote]:
    return {signed.author: wire.unseal(signed, wire.QualityVote) for signed in value.quality}


# --- outcomes ---------------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_rejected_candidate_keeps_the_base_and_uses_up_its_round_number() -> None:
    sim = await start_scoring_swarm(TWO_OF_THREE_REJECT, quality_charter(3))

    await sim.until_round(3)
    await finish_and_check(sim)

    position = ChainPosition.genesis(sim.run_info)
    for round_number in (1, 2, 3):
        decided = position.verify(sim.run_info, sim.decided(0, round_number).record)
        value = decided.value
        assert value.is_rejected
        assert len(value.quality) == 3
        assert value.state_digest == value.base_digest == position.state_digest
        assert value.candidate != value.state_digest
        position = ChainPosition.after(sim.run_info, decided)
    for peer in sim.peers.values():
        assert not peer.events_of(events.RoundCommitted)
        rejections = peer.events_of(events.RoundRejected)
        assert [event.round for event in rejections[:3]] == [1, 2, 3]
        assert (rejections[0].rejecting, rejections[0].accepting, rejections[0].silent) == (2, 1, 0)


@in_virtual_time
async def test_candidate_accepted_by_half_of_the_members_is_committed_with_the_votes() -> None:
    sim = await start_scoring_swarm({0: falling_loss, 1: rising_loss}, quality_charter(2))

    await sim.until_round(3)
    await finish_and_check(sim)

    for round_number in (1, 2, 3):
        value = sim.decided(0, round_number).value
        assert not value.is_rejected
        assert value.state_digest == value.candidate
        acceptance = votes_in(value)[id_of(0)]
        assert acceptance.accepts
        assert (acceptance.change_percent or 0) < 0
        rejection = votes_in(value)[id_of(1)]
        assert not rejection.accepts
        assert (rejection.change_percent or 0) > 0


@pytest.mark.parametrize(
    "rule", [QualityVotes(silence="accept"), QualityVotes(silence="reject")], ids=["accept", "reject"]
)
@in_virtual_time
async def test_silence_counts_as_the_charter_says(rule: QualityVotes) -> None:
    """One member accepts, and two have no held-out data."""
    sim = await start_scoring_swarm({0: falling_loss}, quality_charter(3, rule))

    await sim.until_round(2)
    await finish_and_check(sim)

    value = sim.decided(0, 2).value
    assert len(value.quality) == 1
    assert value.is_rejected == (rule.silence == "reject")


@in_virtual_time
async def test_a_model_that_diverged_is_rejected() -> None:
    def infinite_loss_after_any_step(base_N: np.ndarray) -> float:
        return 1.0 if np.array_equal(base_N, initial_weights(ELEMENTS)) else float("inf")

    losses = {0: infinite_loss_after_any_step, 1: infinite_loss_after_any_step}
    sim = await start_scoring_swarm(losses, quality_charter(3), seed=1)

    await sim.until_round(2)
    await finish_and_check(sim)

    assert sim.decided(0, 2).value.is_rejected


@in_virtual_time
async def test_members_are_counted_and_not_their_peers() -> None:
    """Three of five peers reject, but once each member's vote is split among its peers, the members are tied."""
    rejecting_member = {0: rising_loss, 3: rising_loss}
    divided_member = {1: falling_loss, 4: rising_loss}
    accepting_member = {2: falling_loss}
    sim = await start_scoring_swarm(rejecting_member | divided_member | accepting_member, quality_charter(5, members=3))

    await sim.until_round(2)
    await finish_and_check(sim)

    assert sim.peers[0].events_of(events.RoundCommitted)
    assert not sim.decided(0, 1).value.is_rejected


@pytest.mark.parametrize(
    ("label", "may_vote"),
    [
        pytest.param(Label.OPEN, True, id="open"),
        pytest.param(Label.PRIVATE, True, id="private, may vote"),
        pytest.param(Label.PRIVATE, False, id="private, may not vote"),
    ],
)
@in_virtual_time
async def test_private_member_votes_only_if_its_policy_allows_and_reveals_no_figure(
    label: Label, may_vote: bool
) -> None:
    """The label applies to peer 2's data. A vote on private data must not say by how much the loss has changed."""
    sim = await start_scoring_swarm({0: falling_loss, 1: falling_loss, 2: rising_loss}, quality_charter(3))
    engine = sim.peers[2].engine
    assert engine is not None
    engine._gate._label = label
    engine._gate._policy = ActivePolicy("", Restrictions(label=label, votes=may_vote))

    await sim.until_round(2)
    await finish_and_check(sim)

    votes = votes_in(sim.decided(0, 2).value)
    if may_vote:
        assert len(votes) == 3
        assert not votes[id_of(2)].accepts
        assert (votes[id_of(2)].change_percent is None) == (label is Label.PRIVATE)
    else:
        assert set(votes) == ids_of((0, 1))
        assert has_noted(sim, 2, "private_data")


# --- deaths -----------------------------------------------------------------------------------------------------------


async def run_with_random_verdicts_and_kills(seed: int) -> set[bool]:
    """Kill and restart peers at random, let a newcomer catch up, and return the rounds' values of `is_rejected`."""
    peers = 4
    sim = Simulation(quality_charter(peers), seed=seed)
    losses = sim.random.sample(range(10_000), 50)

    def arbitrary_loss(base_N: np.ndarray) -> float:
        """Return a loss that is unrelated to training, but the same on all peers."""
        return float(losses[int(abs(base_N[0]) * 1e6) % len(losses)])

    sim.scores.update(dict.fromkeys(range(peers), arbitrary_loss))
    sim.write_s = lambda: sim.random.uniform(0.0, 0.01)
    await start_peers(sim, range(peers))

    for _ in range(12):
        await asyncio.sleep(sim.random.uniform(0.2, 1.5))
        victim = sim.random.randrange(peers)
        sim.kill(victim)
        await asyncio.sleep(sim.random.uniform(0.0, 1.0))
        await sim.start(victim)
    last_disturbed = latest_round(sim)
    await sim.until_round(last_disturbed + 2)

    newcomer = await sim.start(peers)
    await sim.until_round(last_disturbed + 4, newcomer.number)
    assert newcomer.engine is not None
    await finish_and_check(sim)
    return {sim.decided(0, round_number).value.is_rejected for round_number in range(1, last_disturbed + 1)}


@pytest.mark.parametrize("seed", lab_after(1, range(3)))
@LONG
def test_a_newcomer_follows_a_chain_with_rejections_and_kills_lose_none(seed: int) -> None:
    verdicts = run_virtual(run_with_random_verdicts_and_kills(seed))

    assert verdicts == {True, False}, "both rejected and accepted rounds must have happened"


@in_virtual_time
async def test_a_rejection_that_was_voted_for_is_proposed_again() -> None:
    """The leader dies once a quorum has voted for a rejection. The next leader decides the same value."""
    sim = await start_scoring_swarm(ALL_THREE_REJECT, quality_charter(3), seed=5)
    first_votes: dict[int, wire.Accepted] = {}
    quorum = 2

    def kill_leader_once_a_quorum_has_voted(number: int) -> None:
        states = sim.peers[number].disk.promises
        if len(first_votes) == quorum or not states or states[-1].accepted is None:
            return
        first_votes[number] = states[-1].accepted
        if len(first_votes) == quorum:
            asyncio.get_running_loop().call_soon(sim.kill, number_of(sim, states[-1].accepted.ballot.leader))

    sim.on_write = kill_leader_once_a_quorum_has_voted
    await wait_until(lambda: len(first_votes) == quorum, every_s=0.01, within_s=60)
    first_vote = next(iter(first_votes.values()))
    leader = number_of(sim, first_vote.ballot.leader)
    survivors = [number for number in sim.peers if number != leader]

    await sim.until_round(2, *survivors)
    await sim.start(leader)
    await sim.until_round(3)
    await finish_and_check(sim)

    decided = sim.decided(survivors[0], 1)
    assert decided.value.is_rejected
    assert wire.decode(decided.record, Record).value == first_vote.value


@in_virtual_time
async def test_rounds_continue_without_refusals_after_a_member_dies_while_scoring() -> None:
    survivors = (0, 1, 2)
    victim = 3
    sim = await start_scoring_swarm(dict.fromkeys(range(4), falling_loss), quality_charter(4))
    await sim.until_round(2)
    assert sim.trainers[victim].scores is not None

    def begin_long_scoring_and_die() -> float:
        asyncio.get_running_loop().call_later(0.05, sim.kill, victim)
        return 5.0

    sim.trainers[victim].scoring_s = begin_long_scoring_and_die
    await sim.until_round(sim.committed(0) + 2, *survivors)

    assert not sim.is_alive(victim)
    assert not refusal_reasons(sim, survivors)
    await finish_and_check(sim)


# --- invalid votes and values -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("signer", "changes"),
    [
        pytest.param(2, {}, id="signed by another peer"),
        pytest.param(1, {"run_id": ""}, id="of another run"),
        pytest.param(1, {"change_percent": 101}, id="impossible change"),
    ],
)
@in_virtual_time
async def test_invalid_quality_vote_is_refused(signer: int, changes: dict[str, object]) -> None:
    sender = 1
    sim = await start_swarm(consortium_charter(3), seed=1, until_round=2)
    ctx = round_context(sim, 0)
    vote = wire.QualityVote(
        sim.run_info.id, ctx.round, ctx.head.state_digest, candidate=bytes(32), accepts=False, change_percent=None
    )
    signed = wire.seal(peer_identity(signer), msgspec.structs.replace(vote, **changes))

    with pytest.raises(ProtocolError, match="quality vote"):
        ctx.quality.receive_vote(id_of(sender), wire.CastQuality(signed))
    await sim.finish()


@in_virtual_time
async def test_a_value_that_does_not_follow_from_its_votes_is_refused() -> None:
    sim = await start_scoring_swarm(TWO_OF_THREE_REJECT, quality_charter(3))
    await sim.until_round(1)
    await sim.finish()
    value = sim.decided(0, 1).value
    first, second, third = value.quality
    strangers_vote = wire.seal(peer_identity(50), wire.unseal(first, wire.QualityVote))
    forged_vote = msgspec.structs.replace(first, author=second.author)

    def check_change_is_refused(*, reason: str, **changes: object) -> None:
        tampered = wire.encode(msgspec.structs.replace(value, **changes))
        with pytest.raises(ProtocolError, match=reason):
            ChainPosition.genesis(sim.run_info).read(sim.run_info, tampered)

    check_change_is_refused(is_rejected=False, state_digest=value.candidate, reason="does not follow")
    check_change_is_refused(state_digest=value.candidate, reason="another state")
    check_change_is_refused(quality=(first,), reason="does not follow")
    check_change_is_refused(quality=(first, second, first), reason="a second one")
    check_change_is_refused(quality=(first, second, third, first), reason="more quality votes")
    check_change_is_refused(candidate=bytes(32), reason="something else")
    check_change_is_refused(quality=(first, second, strangers_vote), reason="from outside the roster")
    check_change_is_refused(quality=(forged_vote, third), reason="signature")


@in_virtual_time
async def test_without_a_floor_a_value_carries_no_votes() -> None:
    """The charter has no quality votes, so it does not matter that all members would reject."""
    sim = await start_scoring_swarm(ALL_THREE_REJECT, consortium_charter(3))
    await sim.until_round(1)
    await finish_and_check(sim)

    value = sim.decided(0, 1).value
    assert value.quality == ()
    assert value.candidate == b""
    assert not value.is_rejected

    with_candidate = wire.encode(msgspec.structs.replace(value, candidate=bytes(32)))
    voter_set = VoterSet.genesis(sim.run_info)
    with pytest.raises(ProtocolError, match="without a quality floor"):
        read_value(with_candidate, sim.run_info, voter_set, round_number=1, previous=b"", base_digest=value.base_digest)


# --- counting ---------------------------------------------------------------------------------------------------------

MEMBER_OF = {PeerId("a1"): "a", PeerId("a2"): "a", PeerId("a3"): "a", PeerId("b"): "b", PeerId("c"): "c"}


def test_tally_splits_a_members_vote_among_its_peers_that_voted() -> None:
    accepts = {PeerId("a1"): True, PeerId("a2"): False, PeerId("b"): False}

    result = tally(MEMBER_OF, accepts, ONE_PERCENT_TOLERANCE)

    assert float(result.accepting) == 0.5
    assert float(result.rejecting) == 1.5
    assert result.silent == 1
    assert not result.is_rejected, "exactly half of three members is no majority"


def test_tally_can_count_silent_members_as_rejecting() -> None:
    rule = QualityVotes(silence="reject")

    assert not tally(MEMBER_OF, {PeerId("a1"): True, PeerId("b"): True}, rule).is_rejected
    assert tally(MEMBER_OF, {PeerId("a1"): True}, rule).is_rejected


def test_tally_gives_a_member_with_fifty_more_peers_only_one_vote() -> None:
    member_of = {PeerId(f"b{number}"): "b" for number in range(50)} | MEMBER_OF
    rejections = {peer: False for peer, member in member_of.items() if member == "b"}
    acceptances = {PeerId("a1"): True, PeerId("c"): True}

    assert not tally(member_of, rejections | acceptances, ONE_PERCENT_TOLERANCE).is_rejected
