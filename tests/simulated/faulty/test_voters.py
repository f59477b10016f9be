"""Tests of who keeps a vote in a run that tolerates a fault, and of floods of endorsements."""

import asyncio
from typing import Any

import pytest

from swarm import events
from swarm.net import wire
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.attempts.leader_connection import LeaderConnection
from tests.charters import ROUND_S
from tests.governing import make_revocation
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.faulty.other_records import signers_of
from tests.simulated.faulty.scenario import (
    MEMBERS,
    MIN_ROUNDS,
    PLAIN,
    THREE_AND_A_WITNESS,
    WITNESS,
    running_scenario,
)
from tests.simulated.swarm_helpers import (
    counted_peers,
    in_virtual_time,
    latest_round,
    round_context,
    run_more_rounds,
    start_peers,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import MEMBER_KEYS

EVERYBODY = set(range(MEMBERS))
FLOOD = 200


@in_virtual_time
async def test_a_crashed_member_keeps_its_vote_and_needs_it_when_another_one_crashes() -> None:
    async with running_scenario(PLAIN) as scenario:
        sim = scenario.sim
        sim.kill(3)
        await run_more_rounds(sim, 2)
        assert counted_peers(sim, 0) == {0, 1, 2}
        assert voting_peers(sim, 0) == EVERYBODY

        sim.kill(2)
        last_round = latest_round(sim)
        await asyncio.sleep(2 * ROUND_S)
        assert latest_round(sim) == last_round, "two of four votes are no quorum"

        await sim.start(3)
        await run_more_rounds(sim, 1, 0)
        assert signers_of(sim, last_round + 1) == {0, 1, 3}


@in_virtual_time
async def test_a_member_that_is_away_causes_no_empty_records_while_nobody_trains() -> None:
    """Without faults, a record would replace the missing voter. Here none can, so asking for one would never end."""
    async with running_scenario(PLAIN) as scenario:
        sim = scenario.sim
        for number in EVERYBODY:
            sim.kill(number)
        for number in EVERYBODY - {3}:
            await sim.start(number, trains=False)
        await asyncio.sleep(120.0)

        assert not swarm_events(sim, events.RoundEmpty)
        assert voting_peers(sim, 0) == EVERYBODY

        sim.kill(2)
        await start_peers(sim, (2, 3))
        await wait_until(lambda: counted_peers(sim, 0) == {2, 3})


@pytest.mark.parametrize("has_stopped_cleanly", [True, False], ids=["stopped", "crashed"])
@in_virtual_time
async def test_one_of_four_members_loses_its_vote_only_by_a_revocation(*, has_stopped_cleanly: bool) -> None:
    async with running_scenario(PLAIN) as scenario:
        sim = scenario.sim
        if has_stopped_cleanly:
            await say_goodbye(sim, 3)
        else:
            sim.kill(3)
        await run_more_rounds(sim, 1)
        assert voting_peers(sim, 0) == EVERYBODY

        revocation = make_revocation(sim.run_info.id, MEMBER_KEYS[3].peer_id, MEMBER_KEYS[:3])
        await sim.peers[0].store.save_document("expulsion.json", revocation)
        await wait_until(lambda: voting_peers(sim, 0) == {0, 1, 2}, within_s=4 * ROUND_S)

        # Three votes tolerate no liar, so two of them are a quorum again.
        assert round_context(sim, 0).voter_set.faults == 0
        sim.kill(2)
        await run_more_rounds(sim, 1, 0, 1)
        assert signers_of(sim, sim.committed(0)) == {0, 1}


@in_virtual_time
async def test_a_witness_is_the_third_vote_while_one_of_three_members_is_down() -> None:
    async with running_scenario(THREE_AND_A_WITNESS) as scenario:
        sim = scenario.sim
        sim.kill(2)
        await run_more_rounds(sim, 2, 0, 1)

        assert round_context(sim, 0).voter_set.faults == 1
        assert voting_peers(sim, 0) == {0, 1, 2, WITNESS}
        assert signers_of(sim, sim.committed(0)) == {0, 1, WITNESS}


@in_virtual_time
async def test_a_follower_that_floods_its_leader_with_endorsements_is_cut_off_at_the_second() -> None:
    async with running_scenario(PLAIN) as scenario:

        def is_endorsing(connection: LeaderConnection, frame: wire.Frame, *_: Any) -> bool:
            return scenario.is_faulty(connection._ctx) and isinstance(frame, wire.CastEndorsement)

        async def flood(honest: Any, *arguments: Any) -> None:
            for _ in range(FLOOD):
                await honest(*arguments)

        scenario.override(LeaderConnection, "try_send", is_endorsing, flood)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    refusals = swarm_events(scenario.sim, events.FrameRefused, scenario.honest)
    assert {refusal.reason for refusal in refusals} == {"a second endorsement in one attempt"}
    assert len(refusals) <= scenario.strikes["try_send"]


@in_virtual_time
async def test_a_leader_that_floods_its_followers_with_endorsements_gets_no_vote() -> None:
    async with running_scenario(PLAIN, leads=True) as scenario:

        def is_faulty(follower: FollowerConnection, frame: wire.Frame) -> bool:
            return follower.join.ballot.leader == scenario.faulty_id and isinstance(frame, wire.EndorsementsAre)

        def flood(honest: Any, follower: FollowerConnection, frame: wire.EndorsementsAre) -> None:
            honest(follower, wire.EndorsementsAre(frame.endorsements * FLOOD))

        scenario.override(FollowerConnection, "send", is_faulty, flood)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert outcome.has_accusation("# endorsements, where # peers vote")
    states = [state for number in scenario.honest for state in scenario.sim.peers[number].disk.promises]
    votes = [state.accepted for state in states if state.round >= scenario.first_round and state.accepted is not None]
    assert votes
    assert all(vote.ballot.leader != scenario.faulty_id for vote in votes)
