"""Tests of timed rounds, auxiliary peers and the committee of voters while volunteers' PCs come and go."""

import asyncio
import dataclasses
from itertools import pairwise

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Weights
from swarm.clock import monotonic_s
from tests.governing import make_amendment
from tests.long import LONG
from tests.simulated.chaos.interrupt import interrupt, say_goodbye
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import MEMBER_KEYS, Simulation, make_charter, peer_identity, with_timed_rounds


def test_trainers_behind_nat_share_timed_rounds_and_the_run_pauses_without_them() -> None:
    async def main() -> None:
        sim = await start_timed_run(3, behind_nat={1, 2, 3}, rounds=1)
        times: list[float] = []
        sim.peers[0].on_event = lambda event: (
            times.append(monotonic_s()) if isinstance(event, events.RosterReady) else None
        )
        await run_more_rounds(sim, 4)
        assert len(times) == 4
        assert all(ROUND_S <= later - before < ROUND_S + 0.5 for before, later in pairwise(times))
        assert (counted_peers(sim, 0), voting_peers(sim, 0)) == ({1, 2, 3}, {0})
        assert sorted(sim.decided(0, 5).roster.weights) == [0, 1000, 1000, 1000]
        for number in (1, 2, 3):
            await say_goodbye(sim, number)
        await asyncio.sleep(10 * ROUND_S)
        assert sim.committed(0) == 5
        assert not sim.peers[0].events_of(events.RoundAborted)
        await finish_and_check(sim)

    run_virtual(main())


def test_an_update_without_tokens_is_reported_as_empty() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=1)
        made = sim.trainers[2].make_update
        sim.trainers[2].make_update = lambda head: dataclasses.replace(made(head), tokens=0)
        await run_more_rounds(sim, 3)
        last = sim.peers[0].events_of(events.RoundCommitted)[-1]
        assert (last.trained, last.empty) == ((peer_identity(1).peer_id,), (peer_identity(2).peer_id,))
        await finish_and_check(sim)

    run_virtual(main())


def test_volunteers_who_take_turns_train_one_model() -> None:
    async def main() -> None:
        sim = await start_timed_run(2)
        assert voting_peers(sim, 0) == {0, 1, 2}
        await say_goodbye(sim, 2)
        assert voting_peers(sim, 0) == {0}
        assert sim.decided(0, 4).value.is_empty
        await run_more_rounds(sim, 10)
        await say_goodbye(sim, 1)
        await sim.start(2)
        await run_more_rounds(sim, 2)
        assert counted_peers(sim, 0) == {2}
        await sim.start(1)
        await run_more_rounds(sim, 3)
        assert counted_peers(sim, 0) == {1, 2}
        assert not [event for peer in sim.peers.values() for event in peer.events_of(events.ChainSwitched)]
        await finish_and_check(sim)

    run_virtual(main())


@LONG
@pytest.mark.parametrize("says_goodbye", [True, False])
def test_rounds_continue_without_the_server_which_votes_again_on_its_return(says_goodbye: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(4, behind_nat={3, 4})
        await say_goodbye(sim, 0) if says_goodbye else sim.kill(0)
        await run_more_rounds(sim, 4)
        assert counted_peers(sim, 1) == {1, 2, 3, 4}
        assert {1, 2} < voting_peers(sim, 1) <= {1, 2, 3, 4}
        await sim.start(0, trains=False)
        await run_more_rounds(sim, 3)
        assert 0 in voting_peers(sim, 1)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("in_round", [True, False])
def test_all_pcs_may_leave_at_the_same_moment(in_round: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(4, behind_nat={4})
        if in_round:
            await wait_until(lambda: round_context(sim, 0).is_in_group, 0.001)
        await asyncio.gather(*(say_goodbye(sim, number) for number in (1, 2, 3, 4)))
        assert voting_peers(sim, 0) == {0}
        await sim.start(5, dialable=False)
        await run_more_rounds(sim, 2)
        assert counted_peers(sim, 0) == {5}
        await finish_and_check(sim)

    run_virtual(main())


def test_records_replace_a_dead_voter_and_carry_an_amendment_while_nobody_trains() -> None:
    async def main() -> None:
        sim = await start_timed_run(1)
        await sim.start(2, trains=False)
        await wait_until(lambda: voting_peers(sim, 0) == {0, 1, 2})
        state = round_context(sim, 0).head.state_digest
        head = sim.committed(0)
        sim.kill(1)
        await wait_until(lambda: voting_peers(sim, 0) == {0})
        slower = make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], from_round=1, training={"round_seconds": 9.0})
        await sim.peers[2].store.save_document("slower.json", slower)
        await asyncio.sleep(60)
        assert sim.committed(0) == head + 2
        assert sim.decided(0, head + 2).value.documents == (slower,)
        assert round_context(sim, 0).head.state_digest == state
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_pc_that_is_cut_off_commits_nothing_and_comes_back() -> None:
    async def main() -> None:
        sim = await start_timed_run(3)
        alone = max(voting_peers(sim, 0))
        sim.network.partition([sim.peers[alone].id], [peer.id for peer in sim.peers.values() if peer.number != alone])
        await asyncio.sleep(60)
        assert sim.committed(alone) == 3
        assert sim.committed(0) >= 9
        sim.network.heal()
        await run_more_rounds(sim, 3)
        assert any(not late.kept for late in sim.peers[alone].events_of(events.UpdateLate))
        assert counted_peers(sim, 0) == {1, 2, 3}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize(("step_s", "helps"), [(1.5 * ROUND_S, True), (5 * ROUND_S, False)])
def test_slow_machine_counts_occasionally_or_is_told_that_it_is_too_slow(step_s: float, helps: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=1)
        await sim.start(2, training_s=lambda: step_s)
        await sim.until_round(13, 0, within_s=12 * (ROUND_S + 2.5))
        rounds = [counted_peers(sim, 0, number) for number in range(2, 14)]
        assert all(1 in each for each in rounds)
        assert any(2 in each for each in rounds) == helps
        assert len(sim.peers[2].events_of(events.TooSlow)) == (not helps)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_laptop_that_sleeps_during_a_vote_is_reported_and_counts_again_on_waking() -> None:
    async def main() -> None:
        sim = await start_timed_run(3)
        await wait_until(
            lambda: any(round_context(sim, n).open_round.proposed for n in voting_peers(sim, 0) - {0}), 0.001
        )
        laptop = next(n for n in voting_peers(sim, 0) - {0} if round_context(sim, n).open_round.proposed)
        sim.network.freeze(sim.peers[laptop].id)
        await run_more_rounds(sim, 4, 0)
        assert laptop not in voting_peers(sim, 0)
        assert any(
            lost.peer == sim.peers[laptop].id for peer in sim.peers.values() for lost in peer.events_of(events.PeerLost)
        )
        sim.network.thaw(sim.peers[laptop].id)
        await run_more_rounds(sim, 3)
        assert counted_peers(sim, 0) == {1, 2, 3}
        await finish_and_check(sim)

    run_virtual(main())


def test_interrupted_handover_is_reported_and_the_others_continue() -> None:
    async def main() -> None:
        sim = await start_timed_run(2)
        engine = sim.peers[2].engine
        assert engine is not None
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(engine.hand_over(), 0.001)
        await interrupt(sim, 2)
        assert any("before its vote is handed over" in note.text for note in sim.peers[2].events_of(events.Note))
        await run_more_rounds(sim, 3)
        assert (counted_peers(sim, 0), voting_peers(sim, 0)) == ({1}, {0})
        await finish_and_check(sim)

    run_virtual(main())


def test_clock_that_is_hours_off_is_reported_and_affects_no_round() -> None:
    async def main() -> None:
        sim = await start_timed_run(1)
        await sim.start(2, skew_s=5 * 3600.0)
        await run_more_rounds(sim, 8)
        assert counted_peers(sim, 0) == {1, 2}
        assert not sim.peers[0].events_of(events.RoundEmpty)
        assert any("this machine's clock" in note.text for note in sim.peers[2].events_of(events.Note))
        await finish_and_check(sim)

    run_virtual(main())


def test_leaving_members_hand_over_their_votes_under_a_majority_quorum() -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(5), ROUND_S, kind="majority"))
        for number in range(5):
            await sim.start(number)
        await sim.until_round(2)
        await asyncio.gather(*(say_goodbye(sim, number) for number in (2, 3, 4)))
        await run_more_rounds(sim, 2)
        assert voting_peers(sim, 0) == counted_peers(sim, 0) == {0, 1}
        await finish_and_check(sim)

    run_virtual(main())


def test_updates_that_break_the_cap_block_no_hand_over() -> None:
    async def main() -> None:
        charter = with_timed_rounds(make_charter(3), ROUND_S, kind="majority")
        sim = Simulation(msgspec.structs.replace(charter, weights=Weights(cap_percent=50)))
        for number in range(3):
            await sim.start(number, trains=number == 0)
        await asyncio.sleep(ROUND_S + 1)
        await say_goodbye(sim, 2)
        assert voting_peers(sim, 0) == {0, 1}
        assert not counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())
