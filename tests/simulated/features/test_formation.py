"""Tests of how long five peers with 100 ms round trips take to form a roster, and of what an absent peer costs.

Peers announce in the DHT when their update is ready. A round's leader *expects* those peers, and closes the roster once
they have all joined it, or at a deadline that it has learnt from earlier rounds. `form_s` is the time until then.
"""

import asyncio
from statistics import median

import pytest

from benchmarks.memory_network import Link, run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.compat.charters import ONE_PROTOCOL
from swarm.net import wire
from swarm.node.discovery.announcements import ANNOUNCEMENT_LIFETIME_S, MAX_CLOCK_SKEW_S
from swarm.round.attempts.joining import make_signed_join
from swarm.round.timing.deadlines import Phase
from tests.charters import consortium_charter
from tests.long import LONG, lab_after
from tests.simulated.swarm_helpers import (
    choose_peer,
    finish_and_check,
    has_noted,
    id_of,
    in_virtual_time,
    number_of,
    round_context,
    start_peers,
    swarm_events,
    wait_until,
)
from tests.simulation import AGE_AT_START_S, CREATED_S, SimPeer, Simulation

PEERS = 5
NEWCOMER = PEERS
WARM_ROUNDS = 6
"""Rounds before anything happens, from which the peers learn their deadlines."""
NEXT_ROUND = WARM_ROUNDS + 1
ROUND_TRIP_S = 0.1
LINK = Link(min_latency_s=0.049, max_latency_s=0.051)
TRAINING_S = 1.0
TRAINING_SPREAD_S = 0.2


def make_simulation(faults: int | None = None) -> Simulation:
    """Return a consortium whose model is a single chunk, since these tests are not about averaging."""
    return Simulation(consortium_charter(PEERS, faults=faults, elements=256), link=LINK)


async def start_warm_swarm(faults: int | None = None) -> Simulation:
    """Run the peers for `WARM_ROUNDS` rounds. Up to here, all runs of one charter are identical."""
    sim = make_simulation(faults)
    sim.training_s = lambda: sim.random.uniform(TRAINING_S, TRAINING_S + TRAINING_SPREAD_S)
    await start_peers(sim, range(PEERS))
    await sim.until_round(WARM_ROUNDS)
    assert round_context(sim, 0).round == NEXT_ROUND
    return sim


async def start_newcomer_that_never_finishes_training(sim: Simulation) -> SimPeer:
    return await sim.start(NEWCOMER, training_s=lambda: 1e6)


def closed_rosters(sim: Simulation, *, after_round: int = 0) -> list[events.RosterReady]:
    """Return the rosters that were closed, as their leaders saw them."""
    rosters = []
    for peer in sim.peers.values():
        rosters += [event for event in peer.events_of(events.RosterReady) if event.leader == peer.id]
    return [roster for roster in rosters if roster.round > after_round]


def roster_of(sim: Simulation, round_number: int) -> events.RosterReady:
    (roster,) = [roster for roster in closed_rosters(sim) if roster.round == round_number]
    return roster


def absences(sim: Simulation) -> list[events.PeerLost]:
    """Return the leaders' reports of expected peers that did not join."""
    return [event for event in swarm_events(sim, events.PeerLost) if event.role == "expected"]


def lost_followers(sim: Simulation) -> list[events.PeerLost]:
    """Return the leaders' reports of peers that had joined. Events call those "guests"."""
    return [event for event in swarm_events(sim, events.PeerLost) if event.role == "guest"]


def announce_readiness(sim: Simulation, peer: SimPeer) -> bytes:
    """Return a peer's signed claim that its update for the open round is ready."""
    assert peer.engine is not None
    announcement = wire.Announcement(
        run_id=sim.run_info.id,
        peer=peer.id,
        region="eu",
        passport=peer.engine.passport.encoded(),
        addresses=(),
        round=round_context(sim, 0).round,
        tokens=0,
        tokens_per_s=0.0,
        phase="ready",
        at=CREATED_S + AGE_AT_START_S + asyncio.get_running_loop().time(),
        dialable=True,
        relays=(),
        release=ONE_PROTOCOL,
    )
    return wire.encode_sealed(wire.seal(peer.identity, announcement))


@pytest.fixture(scope="module")
def undisturbed() -> Simulation:
    """A finished run without faults."""

    async def run() -> Simulation:
        sim = await start_warm_swarm()
        await sim.until_round(WARM_ROUNDS + 10)
        await finish_and_check(sim)
        return sim

    with memoised():
        return run_virtual(run())


@LONG
def test_forming_takes_few_round_trips_when_everybody_comes(undisturbed: Simulation) -> None:
    times_s = [event.form_s for event in swarm_events(undisturbed, events.RosterReady) if event.round > 1]

    assert len(times_s) >= PEERS * WARM_ROUNDS
    # A peer waits for the slowest update, and for a connection, its hello, the join and the roster.
    assert median(times_s) <= TRAINING_SPREAD_S + 4 * ROUND_TRIP_S
    assert all(len(roster.peers) == PEERS for roster in closed_rosters(undisturbed))
    assert not absences(undisturbed)


@in_virtual_time
async def test_a_peer_killed_right_before_forming_costs_at_most_the_learnt_deadline(undisturbed: Simulation) -> None:
    sim = await start_warm_swarm()
    leader = choose_peer(sim, leads=True)
    victim = choose_peer(sim, leads=False)

    await asyncio.sleep(TRAINING_S - 0.3)
    deadline_s = round_context(sim, leader).limit_s(Phase.JOIN, attempt=1)
    sim.kill(victim)
    await sim.until_round(NEXT_ROUND)
    await finish_and_check(sim)

    usual = roster_of(undisturbed, NEXT_ROUND)
    disturbed = roster_of(sim, NEXT_ROUND)
    assert len(usual.peers) == PEERS
    assert len(disturbed.peers) == PEERS - 1
    assert deadline_s < sim.charter.deadlines.ceiling_s / 10, "the deadline was learnt, and is far below its ceiling"
    assert disturbed.form_s - usual.form_s <= deadline_s + 0.1  # a leader checks its deadline every 0.1 s


@pytest.mark.parametrize(("faults", "expected_for_s"), [(0, 0.0), (1, ANNOUNCEMENT_LIFETIME_S)])
@in_virtual_time
async def test_a_dead_peer_is_not_expected_again(faults: int, expected_for_s: float) -> None:
    """Where a leader may lie, a missing member keeps its vote, and is expected until its announcement expires."""
    sim = await start_warm_swarm(faults)
    survivor = choose_peer(sim, leads=True)
    sim.kill(choose_peer(sim, leads=False))
    await sim.until_round(NEXT_ROUND)

    await asyncio.sleep(expected_for_s)
    later_round = sim.committed(survivor) + 1
    await sim.until_round(later_round)
    await finish_and_check(sim)

    assert roster_of(sim, later_round).form_s <= roster_of(sim, WARM_ROUNDS).form_s + 0.5


@in_virtual_time
async def test_a_certificate_that_came_before_the_vote_went_out_is_read() -> None:
    """A follower's disk is so slow that its leader has committed and hung up before the follower can vote."""
    sim = await start_warm_swarm()
    follower = sim.peers[choose_peer(sim, leads=False)]
    follower.event_log.clear()

    follower.mount._write_s = lambda: 0.5
    await sim.until_round(NEXT_ROUND + 1)

    assert follower.events_of(events.RoundCommitted)
    assert not follower.events_of(events.RoundInDoubt)
    await finish_and_check(sim)
    assert len(roster_of(sim, NEXT_ROUND).peers) == PEERS


@LONG
@in_virtual_time
async def test_ready_peer_that_never_joins_is_reported_and_soon_no_longer_awaited() -> None:
    rounds = 10
    rounds_of_patience = 4
    sim = await start_warm_swarm()
    liar = await start_newcomer_that_never_finishes_training(sim)
    await asyncio.sleep(0)

    while sim.committed(0) < WARM_ROUNDS + rounds:
        sim.dht.put(liar.id, announce_readiness(sim, liar), ANNOUNCEMENT_LIFETIME_S)
        await asyncio.sleep(0.2)
    await finish_and_check(sim)

    assert 1 <= sum(event.peer == liar.id for event in absences(sim)) <= 3
    assert max(roster.form_s for roster in closed_rosters(sim, after_round=2)) <= sim.charter.deadlines.ceiling_s / 3
    later_rosters = closed_rosters(sim, after_round=WARM_ROUNDS + rounds_of_patience)
    assert len(later_rosters) >= rounds - rounds_of_patience
    for roster in later_rosters:
        assert len(roster.peers) == PEERS
        assert roster.form_s <= 1.0


@LONG
@in_virtual_time
async def test_pausing_between_false_announcements_earns_no_more_waiting() -> None:
    sim = await start_warm_swarm()
    liar = await start_newcomer_that_never_finishes_training(sim)
    real_put = sim.dht.put

    def drop_liars_true_announcements(author: str, announcement: bytes, lifetime_s: float) -> None:
        if author != liar.id:
            real_put(author, announcement, lifetime_s)

    sim.dht.put = drop_liars_true_announcements

    # The liar announces itself in three of every ten rounds, and its entry expires in between.
    while sim.committed(0) < WARM_ROUNDS + 50:
        if round_context(sim, 0).round % 10 < 3:
            real_put(liar.id, announce_readiness(sim, liar), lifetime_s=1.0)
        await asyncio.sleep(0.2)
    await finish_and_check(sim)

    delayed_rounds = {event.round for event in absences(sim) if event.peer == liar.id}
    assert 1 <= len(delayed_rounds) <= 3


async def join_and_hang_up(sim: Simulation, number: int, *, leader: int, after_s: float) -> None:
    """Send a peer's join for its open round on a new stream, and close that stream a little later."""
    ctx = round_context(sim, number)
    join = wire.JoinRound(make_signed_join(ctx, ctx.ballot(1), None))
    stream = await ctx.peer.caller.open(id_of(leader), join, limit_s=3.0)
    await asyncio.sleep(after_s)
    stream.close()


@in_virtual_time
async def test_peer_that_joins_twice_is_listed_once_and_reported() -> None:
    sim = await start_warm_swarm()
    leader = choose_peer(sim, leads=True)
    follower = choose_peer(sim, leads=False)

    def has_joined() -> bool:
        ctx = round_context(sim, follower)
        joined = round_context(sim, leader).followers.connected(ctx.round, ctx.ballot(1))
        return any(connection.peer == id_of(follower) for connection in joined)

    await wait_until(has_joined, every_s=0.01)
    await join_and_hang_up(sim, follower, leader=leader, after_s=0.2)
    await sim.until_round(NEXT_ROUND + 2)
    await finish_and_check(sim)

    assert "it joined again, so its older stream is closed" in {event.reason for event in lost_followers(sim)}
    for roster in closed_rosters(sim):
        assert len(set(roster.peers)) == len(roster.peers)
    assert len(roster_of(sim, NEXT_ROUND + 2).peers) == PEERS


@in_virtual_time
async def test_peer_that_joins_and_leaves_is_reported_and_not_waited_for() -> None:
    sim = await start_warm_swarm()
    first_leader = choose_peer(sim, leads=True)
    newcomer = await start_newcomer_that_never_finishes_training(sim)
    await wait_until(lambda: sim.committed(NEWCOMER) >= sim.committed(first_leader), every_s=0.05)
    leader = number_of(sim, round_context(sim, NEWCOMER).ballot(1).leader)

    await join_and_hang_up(sim, NEWCOMER, leader=leader, after_s=0.06)
    sim.kill(NEWCOMER)
    await sim.until_round(NEXT_ROUND + 3)
    await finish_and_check(sim)

    reasons = [event.reason for event in lost_followers(sim) if event.peer == newcomer.id]
    assert reasons == ["it closed its stream to this leader"]
    assert all(newcomer.id not in roster.peers for roster in closed_rosters(sim))


@pytest.mark.parametrize("skew_s", lab_after(2, [-2 * MAX_CLOCK_SKEW_S, 200.0, -200.0, 2 * MAX_CLOCK_SKEW_S]))
@in_virtual_time
async def test_peer_with_a_wrong_clock_takes_part_and_warns_if_the_skew_is_large(skew_s: float) -> None:
    skewed_peer = 3
    sim = make_simulation()
    sim.training_s = lambda: TRAINING_S

    for number in range(PEERS):
        await sim.start(number, skew_s=skew_s if number == skewed_peer else 0.0)
    await sim.until_round(8)
    await finish_and_check(sim)

    later_rosters = closed_rosters(sim, after_round=2)
    assert all(len(roster.peers) == PEERS for roster in later_rosters)
    assert max(roster.form_s for roster in later_rosters) <= 1.0
    assert has_noted(sim, skewed_peer, "another time") == (abs(skew_s) > MAX_CLOCK_SKEW_S)
