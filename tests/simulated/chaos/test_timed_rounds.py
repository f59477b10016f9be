"""Tests of timed rounds and of the committee of voters, while volunteers' PCs come and go.

`start_timed_run` starts the member's server as peer 0, which does not train, and volunteers from peer 1 on. By default
it returns after round 3. The *committee* of voters is the server alone, or also some volunteers if enough can be
dialled. A voter that stops cleanly (`say_goodbye`) first hands over its vote, in a record that needs no updates.
"""

import asyncio
import dataclasses
from itertools import pairwise

import pytest

from swarm import events
from swarm.clock import monotonic_s
from tests.charters import consortium_charter
from tests.governing import change_charter, make_amendment
from tests.long import LONG
from tests.simulated.chaos.interrupt import interrupt, say_goodbye
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    has_noted,
    id_of,
    in_virtual_time,
    partition,
    round_context,
    run_more_rounds,
    start_swarm,
    start_timed_run,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import MEMBER_KEYS, UPDATE_TOKENS, Simulation

SERVER = 0


@in_virtual_time
async def test_trainers_behind_nat_share_timed_rounds_and_the_run_pauses_without_them() -> None:
    trainers = {1, 2, 3}
    sim = await start_timed_run(len(trainers), behind_nat=trainers, rounds=1)
    roster_times_s: list[float] = []

    def note_roster_time(event: events.AnyEvent) -> None:
        if isinstance(event, events.RosterReady):
            roster_times_s.append(monotonic_s())

    # Rounds keep their pace, and count all trainers. The server votes alone and has no weight.
    sim.peers[SERVER].on_event = note_roster_time
    await run_more_rounds(sim, 4)
    assert len(roster_times_s) == 4
    for earlier_s, later_s in pairwise(roster_times_s):
        assert ROUND_S <= later_s - earlier_s < ROUND_S + 0.5
    assert counted_peers(sim, SERVER) == trainers
    assert voting_peers(sim, SERVER) == {SERVER}
    assert sorted(sim.decided(SERVER, 5).roster.weights) == [0, UPDATE_TOKENS, UPDATE_TOKENS, UPDATE_TOKENS]

    # Without trainers, the server does not even attempt a round.
    for number in trainers:
        await say_goodbye(sim, number)
    await asyncio.sleep(10 * ROUND_S)
    assert sim.committed(SERVER) == 5
    assert not sim.peers[SERVER].events_of(events.RoundAborted)
    await finish_and_check(sim)


@in_virtual_time
async def test_an_update_without_tokens_is_reported_as_empty() -> None:
    sim = await start_timed_run(trainers=2, rounds=1)
    real_make_update = sim.trainers[2].make_update

    sim.trainers[2].make_update = lambda head: dataclasses.replace(real_make_update(head), tokens=0)
    await run_more_rounds(sim, 2)

    commit = sim.peers[SERVER].events_of(events.RoundCommitted)[-1]
    assert commit.trained == (id_of(1),)
    assert commit.empty == (id_of(2),)
    await finish_and_check(sim)


@in_virtual_time
async def test_volunteers_who_take_turns_train_one_model() -> None:
    sim = await start_timed_run(trainers=2)
    assert voting_peers(sim, SERVER) == {SERVER, 1, 2}

    # Peer 2 leaves, and round 4 only hands the vote back to the server.
    await say_goodbye(sim, 2)
    assert voting_peers(sim, SERVER) == {SERVER}
    assert sim.decided(SERVER, 4).value.is_empty
    await run_more_rounds(sim, 10)

    # Peer 1 leaves before peer 2 returns.
    await say_goodbye(sim, 1)
    await sim.start(2)
    await run_more_rounds(sim, 2)
    assert counted_peers(sim, SERVER) == {2}

    await sim.start(1)
    await run_more_rounds(sim, 3)
    assert counted_peers(sim, SERVER) == {1, 2}
    assert not swarm_events(sim, events.ChainSwitched)
    await finish_and_check(sim)


@LONG
@pytest.mark.parametrize("stop", ["clean", "kill"])
@in_virtual_time
async def test_rounds_continue_without_the_server_which_votes_again_on_its_return(stop: str) -> None:
    trainers = {1, 2, 3, 4}
    dialable = {1, 2}
    sim = await start_timed_run(len(trainers), behind_nat=trainers - dialable)

    if stop == "clean":
        await say_goodbye(sim, SERVER)
    else:
        sim.kill(SERVER)
    await run_more_rounds(sim, 3)
    assert counted_peers(sim, 1) == trainers
    assert dialable < voting_peers(sim, 1) <= trainers, "a peer behind NAT takes the server's vote"

    await sim.start(SERVER, trains=False)
    await wait_until(lambda: SERVER in voting_peers(sim, 1), within_s=3 * ROUND_S)
    await run_more_rounds(sim, 1)
    await finish_and_check(sim)


@pytest.mark.parametrize("moment", ["during a round", "between rounds"])
@in_virtual_time
async def test_all_pcs_may_leave_at_the_same_moment(moment: str) -> None:
    sim = await start_timed_run(trainers=4, behind_nat={4})
    if moment == "during a round":
        await wait_until(lambda: round_context(sim, SERVER).is_in_group, every_s=0.001)

    await asyncio.gather(*(say_goodbye(sim, number) for number in (1, 2, 3, 4)))

    assert voting_peers(sim, SERVER) == {SERVER}
    newcomer = await sim.start(5, dialable=False)
    await run_more_rounds(sim, 2)
    assert counted_peers(sim, SERVER) == {newcomer.number}
    await finish_and_check(sim)


@in_virtual_time
async def test_records_replace_a_dead_voter_and_carry_an_amendment_while_nobody_trains() -> None:
    sim = await start_timed_run(trainers=1)
    auxiliary = await sim.start(2, trains=False)
    await wait_until(lambda: voting_peers(sim, SERVER) == {SERVER, 1, 2})
    last_state = round_context(sim, SERVER).head.state_digest
    last_trained_round = sim.committed(SERVER)

    sim.kill(1)
    await wait_until(lambda: voting_peers(sim, SERVER) == {SERVER})
    amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], from_round=1, training={"round_seconds": 9.0})
    await auxiliary.store.save_document("slower.json", amendment)
    await asyncio.sleep(60)

    # One record has changed the voters, and one has carried the amendment.
    assert sim.committed(SERVER) == last_trained_round + 2
    assert sim.decided(SERVER, last_trained_round + 2).value.documents == (amendment,)
    assert round_context(sim, SERVER).head.state_digest == last_state
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_a_pc_that_is_cut_off_commits_nothing_and_comes_back() -> None:
    sim = await start_timed_run(trainers=3, rounds=3)
    isolated = max(voting_peers(sim, SERVER))

    partition(sim, [isolated], [number for number in sim.peers if number != isolated])
    await asyncio.sleep(10 * ROUND_S)
    assert sim.committed(isolated) == 3
    assert sim.committed(SERVER) >= 9

    # Its update is too old by then, and is dropped.
    sim.network.heal()
    await run_more_rounds(sim, 3)
    assert any(not late.kept for late in sim.peers[isolated].events_of(events.UpdateLate))
    assert counted_peers(sim, SERVER) == {1, 2, 3}
    await finish_and_check(sim)


@pytest.mark.parametrize(("rounds_per_step", "is_too_slow"), [(1.5, False), (5, True)])
@in_virtual_time
async def test_slow_machine_counts_occasionally_or_is_told_that_it_is_too_slow(
    rounds_per_step: float, is_too_slow: bool
) -> None:
    sim = await start_timed_run(trainers=1, rounds=1)
    later_rounds = range(2, 14)

    slow = await sim.start(2, training_s=lambda: rounds_per_step * ROUND_S)
    await sim.until_round(later_rounds[-1], SERVER, within_s=len(later_rounds) * (ROUND_S + 2.5))

    counted_by_round = [counted_peers(sim, SERVER, round_number) for round_number in later_rounds]
    assert all(1 in counted for counted in counted_by_round)
    was_counted = any(slow.number in counted for counted in counted_by_round)
    assert was_counted != is_too_slow
    assert len(slow.events_of(events.TooSlow)) == (1 if is_too_slow else 0)
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_laptop_that_sleeps_during_a_vote_is_reported_and_counts_again_on_waking() -> None:
    sim = await start_timed_run(trainers=3)

    def volunteers_in_mid_vote() -> list[int]:
        volunteers = voting_peers(sim, SERVER) - {SERVER}
        return [number for number in volunteers if round_context(sim, number).open_round.saved_values]

    await wait_until(volunteers_in_mid_vote, every_s=0.001)
    laptop = volunteers_in_mid_vote()[0]

    sim.network.freeze(id_of(laptop))
    await run_more_rounds(sim, 4, SERVER)
    assert laptop not in voting_peers(sim, SERVER)
    assert id_of(laptop) in {event.peer for event in swarm_events(sim, events.PeerLost)}

    sim.network.thaw(id_of(laptop))
    await run_more_rounds(sim, 3)
    assert counted_peers(sim, SERVER) == {1, 2, 3}
    await finish_and_check(sim)


@in_virtual_time
async def test_interrupted_handover_is_reported_and_the_others_continue() -> None:
    sim = await start_timed_run(trainers=2)
    engine = sim.peers[2].engine
    assert engine is not None

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(engine.hand_over(), timeout=0.001)
    await interrupt(sim, 2)

    assert has_noted(sim, 2, "before its vote is handed over")
    await run_more_rounds(sim, 3)
    assert counted_peers(sim, SERVER) == {1}
    assert voting_peers(sim, SERVER) == {SERVER}
    await finish_and_check(sim)


@in_virtual_time
async def test_clock_that_is_hours_off_is_reported_and_affects_no_round() -> None:
    sim = await start_timed_run(trainers=1, rounds=1)

    await sim.start(2, skew_s=5 * 3600.0)
    await run_more_rounds(sim, 6)

    assert counted_peers(sim, SERVER) == {1, 2}
    assert not sim.peers[SERVER].events_of(events.RoundEmpty)
    assert has_noted(sim, 2, "this machine's clock")
    await finish_and_check(sim)


@in_virtual_time
async def test_leaving_members_hand_over_their_votes_under_a_majority_quorum() -> None:
    sim = await start_swarm(consortium_charter(5, round_s=ROUND_S, faults=0), until_round=2)

    await asyncio.gather(*(say_goodbye(sim, number) for number in (2, 3, 4)))
    await run_more_rounds(sim, 2)

    assert voting_peers(sim, 0) == {0, 1}
    assert counted_peers(sim, 0) == {0, 1}
    await finish_and_check(sim)


@in_virtual_time
async def test_updates_that_break_the_cap_block_no_hand_over() -> None:
    """No member may have more than half of a round's weight, so the only trainer's updates can never be committed."""
    charter = consortium_charter(3, round_s=ROUND_S)
    sim = Simulation(change_charter(charter, weights={"policy": "uniform", "cap_percent": 50}))
    for number in range(3):
        await sim.start(number, trains=number == 0)
    await asyncio.sleep(ROUND_S + 1)

    await say_goodbye(sim, 2)

    assert voting_peers(sim, 0) == {0, 1}
    assert not counted_peers(sim, 0)
    await finish_and_check(sim)
