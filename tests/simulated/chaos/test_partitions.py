"""Tests of network partitions and their healing, under both kinds of quorum.

Under `majority`, no round ever has two committed results, and peers that were cut off come back. Events call a side
without a quorum an *island*. Under `available`, every side continues. Afterwards all peers adopt the chain with more
*weight*, which each round adds to according to who contributed, and report what they lost.
"""

import asyncio
import random
from itertools import pairwise

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.position import last_position
from swarm.charter.manifest import Admission, Charter, Quorum
from swarm.node.training.update_states import PARTITIONED
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.long import LAB, LONG
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.chaos.slow_trainers import sleep_with_slow_trainers
from tests.simulated.swarm_helpers import (
    choose_peer,
    finish_and_check,
    ids_of,
    in_virtual_time,
    latest_round,
    partition,
    start_peers,
    start_swarm,
    swarm_events,
    wait_until,
)
from tests.simulation import AGE_AT_START_S, Simulation

SMALL_SIDE = (0, 1)
LARGE_SIDE = (2, 3, 4)


def shuffled_peers(rng: random.Random, peers: int) -> list[int]:
    numbers = list(range(peers))
    rng.shuffle(numbers)
    return numbers


# --- majority ---------------------------------------------------------------------------------------------------------


async def run_random_partitions_under_majority(seed: int) -> None:
    rng = random.Random(seed)
    peers = rng.randint(3, 6)
    sim = await start_swarm(consortium_charter(peers, ceiling_s=6.0), seed=seed, until_round=2)

    for _ in range(rng.randint(2, 4)):
        # Cut the peers into two or three sides.
        numbers = shuffled_peers(rng, peers)
        cuts = sorted(rng.sample(range(1, peers), k=rng.randint(1, 2)))
        sides = [numbers[start:stop] for start, stop in pairwise([0, *cuts, peers])]
        partition(sim, *sides)
        await asyncio.sleep(rng.uniform(0.2, 15))
        if rng.random() < 0.5:
            sim.network.heal()
            await asyncio.sleep(rng.uniform(0.0, 6))
        sim.check()

    sim.network.heal()
    await sim.until_round(latest_round(sim) + 2, within_s=240)
    await finish_and_check(sim)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 6), marks=LAB)], ids=str)
@LONG
def test_no_round_ever_has_two_results_whatever_is_cut_off_from_what(seeds: range) -> None:
    for seed in seeds:
        run_virtual(run_random_partitions_under_majority(seed))


@in_virtual_time
async def test_side_without_a_quorum_commits_nothing_and_reports_the_partition() -> None:
    sim = await start_swarm(consortium_charter(5, faults=0, ceiling_s=6.0), until_round=2)

    partition(sim, SMALL_SIDE, LARGE_SIDE)
    await sleep_with_slow_trainers(sim, 40, training_s=5.0)

    assert sim.committed(LARGE_SIDE[0]) > sim.committed(SMALL_SIDE[0]) + 3
    for number in SMALL_SIDE:
        report = sim.peers[number].events_of(events.IslandBegan)[-1]
        assert report.present == 2
        assert report.needed == 2.5, "more than half of five votes"
        assert report.trains
        assert set(report.missing) == ids_of(LARGE_SIDE)
    assert not swarm_events(sim, events.IslandBegan, LARGE_SIDE)

    # After the healing, the small side soon catches up, with the updates that it has made meanwhile.
    sim.network.heal()
    healed_at = latest_round(sim)
    await sim.until_round(healed_at + 2, within_s=60)
    assert latest_round(sim) <= healed_at + 4
    for number in SMALL_SIDE:
        (report,) = sim.peers[number].events_of(events.IslandEnded)
        assert report.updates > 0
    await sim.until_round(healed_at + 4)
    assert ids_of(SMALL_SIDE) <= set(sim.decided(2, healed_at + 4).roster.peers)
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_peer_cut_off_after_joining_a_roster_keeps_training() -> None:
    sim = await start_swarm(consortium_charter(4, ceiling_s=6.0), until_round=2)
    isolated = sim.peers[choose_peer(sim, leads=False)]
    others = [number for number in sim.peers if number != isolated.number]
    has_joined = asyncio.Event()

    def note_roster(event: events.AnyEvent) -> None:
        if isinstance(event, events.RosterReady):
            has_joined.set()

    isolated.on_event = note_roster
    await asyncio.wait_for(has_joined.wait(), 60)

    partition(sim, [isolated.number], others)
    joined_round = sim.committed(isolated.number) + 1
    await sleep_with_slow_trainers(sim, 60, training_s=8.0)
    assert sim.committed(isolated.number) == joined_round - 1
    assert sim.committed(others[0]) > joined_round + 3
    (report,) = isolated.events_of(events.IslandBegan)
    assert report.trains

    sim.network.heal()
    healed_at = sim.committed(others[0])
    await sim.until_round(healed_at + 4, within_s=60)

    # The update that it offered may have been counted, so it keeps only the one that it has made since.
    assert isolated.id in sim.decided(others[0], joined_round).roster.peers
    assert [event.updates for event in isolated.events_of(events.IslandEnded)] == [1]
    (late_update,) = isolated.events_of(events.UpdateLate)
    assert late_update.round == joined_round
    assert late_update.kept
    assert late_update.reason == PARTITIONED

    # It takes part in the first round after catching up.
    (caught_up,) = isolated.events_of(events.CaughtUp)
    assert caught_up.to_round <= healed_at + 3
    assert isolated.id in sim.decided(1, caught_up.to_round + 1).roster.peers
    await finish_and_check(sim)


@in_virtual_time
async def test_undialable_voting_peers_are_reported_missing_once_they_stop_announcing() -> None:
    sim = Simulation(consortium_charter(5, ceiling_s=6.0), seed=2)
    for number in range(5):
        await sim.start(number, dialable=number not in (3, 4))
    await sim.until_round(2)

    for number in LARGE_SIDE:
        sim.kill(number)
    await asyncio.sleep(60)

    for number in SMALL_SIDE:
        reports = sim.peers[number].events_of(events.IslandBegan)
        assert reports
        assert set(reports[-1].missing) == ids_of(LARGE_SIDE)

    # Two returning peers restore the quorum, although they cannot be dialled.
    await sim.start(3, dialable=False)
    await sim.start(4, dialable=False)
    await sim.until_round(sim.committed(0) + 2, 0, 1, 3, 4)
    sim.check()
    await sim.finish()


# --- available --------------------------------------------------------------------------------------------------------


def available_charter(genesis_peers: int, members: int = 12) -> Charter:
    charter = legacy_charter(genesis_peers, members=members, ceiling_s=6.0)
    return change_charter(charter, quorum=Quorum(kind="available"), admission=Admission(kind="open"))


def chain_of(sim: Simulation, number: int) -> tuple[bytes, ...]:
    """Verify the records on a peer's disk, and return their digests from round 1 on."""
    store = sim.peers[number].store
    last = last_position(sim.run_info, store.load_record).round
    assert store.load_record(last + 1) is None
    return tuple(sim.decided(number, round_number).digest for round_number in range(1, last + 1))


def extends(chain: tuple[bytes, ...], earlier: tuple[bytes, ...]) -> bool:
    return chain[: len(earlier)] == earlier


def slowest_head(sim: Simulation) -> int:
    return min(sim.committed(number) for number in sim.peers)


async def heal_and_wait_for_one_chain(sim: Simulation, within_s: float = 60.0) -> None:
    """Heal the network, wait until all peers are on one chain, and then for two more rounds."""

    def agree_on_common_rounds() -> bool:
        common_rounds = slowest_head(sim)
        return len({chain_of(sim, number)[:common_rounds] for number in sim.peers}) == 1

    sim.network.heal()
    await wait_until(agree_on_common_rounds, every_s=0.2, within_s=within_s)
    await sim.until_round(latest_round(sim) + 2)


async def finish_and_check_bugs(sim: Simulation) -> None:
    """Stop the swarm, and check that nothing has crashed. The other invariants allow no forks."""
    await sim.finish()
    check_bugs(sim)


@in_virtual_time
async def test_both_sides_continue_and_the_heavier_chain_wins() -> None:
    sim = await start_swarm(available_charter(5), until_round=2)
    partition(sim, SMALL_SIDE, LARGE_SIDE)
    fork_round = slowest_head(sim)
    await asyncio.sleep(9)
    assert slowest_head(sim) > fork_round, "both sides continue"
    chains_while_apart = {number: chain_of(sim, number) for number in sim.peers}

    await heal_and_wait_for_one_chain(sim)

    final_chain = chain_of(sim, LARGE_SIDE[0])
    assert extends(final_chain, chains_while_apart[LARGE_SIDE[0]])
    assert not extends(final_chain, chains_while_apart[SMALL_SIDE[0]])
    for number in SMALL_SIDE:
        (switch,) = sim.peers[number].events_of(events.ChainSwitched)
        assert switch.rounds_lost > 0
        assert 0 < switch.weight_lost < switch.weight_won
    assert not swarm_events(sim, events.ChainSwitched, LARGE_SIDE)
    await finish_and_check_bugs(sim)


@in_virtual_time
async def test_peers_with_expired_passports_are_not_waited_for() -> None:
    sim = Simulation(available_charter(4, members=4), seed=2)
    await start_peers(sim, (0, 1))
    for number in (2, 3):
        await sim.start(number, expires_in_s=AGE_AT_START_S + 12.0)
    await sim.until_round(2)

    await sleep_with_slow_trainers(sim, 30, training_s=6.0)
    later_round = sim.committed(0) + 3
    await sim.until_round(later_round, 0, 1, within_s=120.0)

    assert set(sim.decided(0, later_round).roster.peers) == ids_of((0, 1))
    await sim.finish()


@in_virtual_time
async def test_two_members_outweigh_three_peers_of_one() -> None:
    # Peer n belongs to member n mod 3.
    peers_of_one_member = (0, 3, 6)
    peers_of_two_members = (1, 2)
    sim = await start_swarm(available_charter(3, members=3), until_round=2)
    await start_peers(sim, (3, 6))
    await sim.until_round(latest_round(sim) + 2)
    assert set(sim.decided(0, latest_round(sim) - 1).roster.peers) == ids_of(sim.peers)

    partition(sim, peers_of_one_member, peers_of_two_members)
    await asyncio.sleep(9)
    chain_of_two_members = chain_of(sim, 1)
    await heal_and_wait_for_one_chain(sim)

    assert extends(chain_of(sim, 0), chain_of_two_members)
    for number in peers_of_one_member:
        (switch,) = sim.peers[number].events_of(events.ChainSwitched)
        assert switch.weight_lost == switch.rounds_lost, "one member adds a weight of one to each round"
        assert switch.weight_lost < switch.weight_won
    await finish_and_check_bugs(sim)


@in_virtual_time
async def test_volunteers_that_stay_together_outweigh_one_that_is_quicker_alone() -> None:
    """In a run without members, each counted peer adds a weight of one to a round."""
    quick_peer = 0
    slow_peers = (1, 2, 3)
    sim = Simulation(change_charter(available_charter(4), members=()), seed=2)
    await sim.start(quick_peer, training_s=lambda: 3.0)
    for number in slow_peers:
        await sim.start(number, training_s=lambda: 6.0)
    await sim.until_round(2)

    # Both sides commit rounds, until the quick peer has the longer chain.
    partition(sim, [quick_peer], slow_peers)
    await wait_until(lambda: 2 < sim.committed(1) < sim.committed(quick_peer), every_s=0.05, within_s=60)
    chain_of_slow_peers = chain_of(sim, 1)
    await heal_and_wait_for_one_chain(sim)

    assert extends(chain_of(sim, quick_peer), chain_of_slow_peers)
    (switch,) = sim.peers[quick_peer].events_of(events.ChainSwitched)
    assert switch.weight_lost == switch.rounds_lost
    assert switch.weight_won > switch.weight_lost
    assert not swarm_events(sim, events.ChainSwitched, slow_peers)
    await finish_and_check_bugs(sim)


@LONG
@in_virtual_time
async def test_lighter_chain_is_abandoned_even_after_a_long_partition() -> None:
    sim = await start_swarm(available_charter(5), until_round=2)
    partition(sim, SMALL_SIDE, LARGE_SIDE)
    await sim.until_round(latest_round(sim) + sim.run_info.kept_rounds + 2)
    heavier_chain = chain_of(sim, LARGE_SIDE[0])

    await heal_and_wait_for_one_chain(sim)

    assert extends(chain_of(sim, SMALL_SIDE[0]), heavier_chain)
    warnings = sim.peers[SMALL_SIDE[0]].events_of(events.ChainsApart)
    assert warnings
    assert "--state" in warnings[0].reason
    await finish_and_check_bugs(sim)


async def run_random_partitions_under_available(seed: int) -> None:
    rng = random.Random(seed)
    peers = rng.randint(3, 6)
    sim = await start_swarm(available_charter(peers), seed=seed, until_round=2)

    for _ in range(rng.randint(1, 3)):
        numbers = shuffled_peers(rng, peers)
        cut = rng.randint(1, peers - 1)
        partition(sim, numbers[:cut], numbers[cut:])
        await asyncio.sleep(rng.uniform(0.2, 8))
        await heal_and_wait_for_one_chain(sim, within_s=120)
    await finish_and_check_bugs(sim)

    chains = [chain_of(sim, number) for number in range(peers)]
    shortest = min(chains, key=len)
    assert all(extends(chain, shortest) for chain in chains)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 4), marks=LAB)], ids=str)
def test_any_schedule_of_partitions_ends_on_one_chain(seeds: range) -> None:
    for seed in seeds:
        run_virtual(run_random_partitions_under_available(seed))


@in_virtual_time
async def test_heavier_chain_with_a_withheld_state_pauses_nobody_permanently(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_swarm(available_charter(3), until_round=2)
    sim.trainers[0]._seconds = lambda: 5.0
    partition(sim, [0], [1, 2])
    await sim.until_round(sim.committed(0) + 3)

    async def send_nothing(*_: object) -> None:
        return

    # Peers 1 and 2 show their heavier chain, but serve neither its state nor its results, and stop committing.
    monkeypatch.setattr("swarm.sync.state_server.StateServer.give_state", send_nothing)
    monkeypatch.setattr("swarm.round.service._send_results", send_nothing)
    for number in (1, 2):
        sim.trainers[number]._seconds = lambda: 1000.0
    sim.network.heal()

    def count_failed_switches() -> int:
        return sum("asks again later" in note.text for note in sim.peers[0].events_of(events.Note))

    await wait_until(lambda: count_failed_switches() == 2)
    await sim.until_round(sim.committed(0) + 1, 0, within_s=120)
    assert not sim.peers[0].events_of(events.ChainSwitched)
    await finish_and_check_bugs(sim)
