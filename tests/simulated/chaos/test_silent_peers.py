"""Tests that a silent peer costs a round at most one deadline, and that deadlines still adapt to slow links.

In the all-reduce, every peer sends each chunk of its update, as a *part*, to the peer that owns that chunk. Owners
learn their deadline from how long parts took in earlier rounds. The *rogue* joins rounds, but sends no parts.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.compat.charters import ONE_PROTOCOL
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce import exchange
from swarm.reduce.attempt import Attempt
from swarm.reduce.reduction import Reduction
from swarm.round.timing.deadlines import AdaptiveDeadlines, Phase
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB, LONG, lab_after
from tests.simulated.chaos.rogue import (
    HONEST,
    NEWCOMER_ID,
    NEWCOMER_KEY,
    ROGUE,
    ROGUE_ID,
    RogueNewcomer,
    check_only_rogue_is_left_out,
    is_rogue,
    rounds_led_by_honest_peers,
    start_swarm_with_rogue,
)
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    finish_and_check,
    id_of,
    ids_of,
    in_virtual_time,
    latest_round,
    round_context,
    start_peers,
    swarm_events,
)
from tests.simulation import AGE_AT_START_S, CREATED_S, REGIONS, Simulation

EVERYBODY = (*HONEST, ROGUE)
FOR_EVER_S = 10_000


@dataclass
class Silence:
    """Controls the rogue. While `is_on`, it sends no parts."""

    is_on: bool = True
    answers_as_owner: bool = True


@pytest.fixture
def silence(monkeypatch: pytest.MonkeyPatch) -> Silence:
    settings = Silence()
    real_send_parts = exchange._send_parts
    real_serve = Reduction.serve

    async def send_parts(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
        if settings.is_on and is_rogue(attempt):
            await asyncio.sleep(FOR_EVER_S)
        await real_send_parts(attempt, stream, chunks)

    async def serve(reduction: Reduction, stream: AuditedStream) -> None:
        if settings.is_on and not settings.answers_as_owner and is_rogue(reduction):
            await asyncio.sleep(FOR_EVER_S)
        await real_serve(reduction, stream)

    monkeypatch.setattr(exchange, "_send_parts", send_parts)
    monkeypatch.setattr(Reduction, "serve", serve)
    return settings


async def start_two_regions(
    *, levels: int, chunk_elements: int, link: Link | None = None, seed: int = 1, training_s: float = 1.0
) -> Simulation:
    """Start four peers in two regions. With two `levels`, each region sums its parts before they cross the border."""
    charter = consortium_charter(4, chunk_elements=chunk_elements, ceiling_s=60.0, regions=REGIONS, min_contributors=1)
    sim = Simulation(change_charter(charter, reduce={"levels": levels}), seed=seed, link=link)
    for number in EVERYBODY:
        await sim.start(number, jurisdiction="JP" if number % 2 else "DE", training_s=lambda: training_s)
    return sim


def latest_honest_round(sim: Simulation) -> int:
    return max(sim.committed(number) for number in HONEST)


def count_missing_honest_parts(sim: Simulation, round_number: int) -> int:
    chunks = contributors_by_chunk(sim.decided(0, round_number))
    return sum(len(ids_of(HONEST) - contributors) for contributors in chunks)


@pytest.mark.usefixtures("silence")
@in_virtual_time
async def test_peer_that_joins_but_never_sends_parts_costs_one_deadline() -> None:
    sim = await start_swarm_with_rogue()

    await sim.until_round(3, *HONEST, within_s=120)

    losses = swarm_events(sim, events.PeerLost, HONEST)
    assert {event.peer for event in losses if "did not come within" in event.reason} == {ROGUE_ID}
    for event in swarm_events(sim, events.Reduced, HONEST):
        # The deadline before anything was measured is the longest.
        first_deadline_s = AdaptiveDeadlines().limit_for_run(sim.run_info, Phase.REDUCE, event.attempt)
        assert event.reduce_s <= first_deadline_s + 1
    check_only_rogue_is_left_out(sim, rounds=3)
    await finish_and_check(sim)


@pytest.mark.parametrize(
    ("levels", "chunk_elements", "answers_as_owner"),
    [
        pytest.param(1, 768, True, id="silent sender", marks=LAB),
        pytest.param(1, 768, False, id="silent sender and owner", marks=LONG),
        pytest.param(2, 768, True, id="two levels", marks=LONG),
        pytest.param(1, 20, True, id="so many chunks that other senders are held up", marks=LAB),
    ],
)
@in_virtual_time
async def test_silence_costs_no_more_in_later_rounds_than_in_the_first(
    levels: int, chunk_elements: int, answers_as_owner: bool, silence: Silence
) -> None:
    """The wait for a silent peer must not be learnt as a slow round, or the deadlines would keep growing."""
    silence.is_on = False
    silence.answers_as_owner = answers_as_owner
    sim = await start_two_regions(levels=levels, chunk_elements=chunk_elements)
    await sim.until_round(2)

    # The silent rounds come to outnumber the others, so they would decide the median of the observed times.
    silence.is_on = True
    open_round = latest_honest_round(sim) + 1
    await sim.until_round(open_round + 5, *HONEST, within_s=1000)

    for number in HONEST:
        reductions = sim.peers[number].events_of(events.Reduced)
        times_s = [event.reduce_s for event in reductions if event.round > open_round]
        # An owner that does not answer is given up half a deadline later than a sender, and latencies are random.
        assert max(times_s) <= 1.5 * times_s[0] + 0.05, times_s
    await finish_and_check(sim)


@pytest.mark.parametrize(
    ("slow_peers", "levels", "is_rogue_silent", "seed"),
    [
        # With half of all seeds, a lone slow peer misses most rosters, so that owners never measure its link.
        pytest.param((2,), 1, False, 0, id="one link"),
        pytest.param(EVERYBODY, 1, True, 1, id="all links, and a silent peer", marks=LAB),
        pytest.param(EVERYBODY, 1, False, 1, id="all links", marks=LAB),
        pytest.param(EVERYBODY, 2, False, 1, id="all links, two levels", marks=LAB),
    ],
)
@LONG
@in_virtual_time
async def test_deadlines_adapt_to_links_that_became_slower(
    slow_peers: Sequence[int], levels: int, is_rogue_silent: bool, seed: int, silence: Silence
) -> None:
    """If a late part counted as silence, the deadline would never grow, and its sender would never count again."""
    silence.is_on = is_rogue_silent
    link = Link(min_latency_s=0.2, max_latency_s=0.25)
    sim = await start_two_regions(levels=levels, chunk_elements=768, link=link, seed=seed, training_s=10.0)
    await sim.until_round(20, *HONEST, within_s=2000)

    for number in slow_peers:
        sim.network.slow(id_of(number), 5.0)
    last_fast_round = latest_honest_round(sim)
    last_round = last_fast_round + 50
    await sim.until_round(last_round, *HONEST, within_s=4000)

    rounds = rounds_led_by_honest_peers(sim, first=last_fast_round + 1, last=last_round)
    missing_parts = [count_missing_honest_parts(sim, round_number) for round_number in rounds]
    assert any(missing_parts[:5]), "the new links must be too slow for the old deadline"
    assert not any(missing_parts[-5:]), missing_parts
    await finish_and_check(sim)


@pytest.mark.parametrize("levels", [1, 2])
@pytest.mark.usefixtures("silence")
@LONG
@in_virtual_time
async def test_silent_peer_does_not_cause_other_peers_parts_to_be_dropped(
    levels: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Owners hold senders back while their first chunks wait for the silent peer. Parts held back are not late."""
    monkeypatch.setattr("swarm.reduce.attempt.WINDOW_CHUNKS", 2)
    sim = await start_two_regions(levels=levels, chunk_elements=128)

    await sim.until_round(6, *HONEST, within_s=1000)

    rounds = rounds_led_by_honest_peers(sim, first=1, last=6)
    assert len(rounds) >= 3
    for round_number in rounds:
        assert count_missing_honest_parts(sim, round_number) == 0
    await finish_and_check(sim)


async def keep_announcing_readiness(sim: Simulation, passport: bytes) -> None:
    """Announce in the DHT, for every round, that the newcomer's update is ready."""
    while True:
        announcement = wire.Announcement(
            run_id=sim.run_info.id,
            peer=NEWCOMER_ID,
            region="eu",
            passport=passport,
            addresses=(),
            round=latest_round(sim) + 1,
            tokens=1,
            tokens_per_s=1.0,
            phase="ready",
            at=CREATED_S + AGE_AT_START_S + asyncio.get_running_loop().time(),
            dialable=True,
            relays=(),
            release=ONE_PROTOCOL,
        )
        sim.dht.put(NEWCOMER_ID, wire.encode_sealed(wire.seal(NEWCOMER_KEY, announcement)), lifetime_s=30.0)
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("floor_s", lab_after(1, [1.0, 5.0]))
@in_virtual_time
async def test_announced_peer_that_never_joins_costs_a_deadline_and_is_reported(floor_s: float) -> None:
    sim = Simulation(change_charter(consortium_charter(3), deadlines={"floor_s": floor_s}), seed=1)
    sim.training_s = lambda: 1.0
    await start_peers(sim, HONEST)
    await sim.until_round(5)

    announcing = asyncio.create_task(keep_announcing_readiness(sim, RogueNewcomer(sim).passport))
    last_undisturbed = latest_round(sim)
    await sim.until_round(last_undisturbed + 5, within_s=60)
    announcing.cancel()

    join_deadline_s = max(round_context(sim, number).limit_s(Phase.JOIN, attempt=1) for number in HONEST)
    # Beyond the deadline, a round may take a second for itself, and two for the probes that end the wait.
    for commit in swarm_events(sim, events.RoundCommitted):
        if commit.round > last_undisturbed:
            assert commit.seconds <= 1.0 + join_deadline_s + 2.0
    assert not swarm_events(sim, events.RoundAborted)
    losses = swarm_events(sim, events.PeerLost)
    assert 1 <= len(losses) <= 2
    assert {(event.peer, event.role) for event in losses} == {(NEWCOMER_ID, "expected")}
    await finish_and_check(sim)
