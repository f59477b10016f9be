"""Tests that rounds continue despite admitted peers that lie, leaders that hang and peers that send no update.

A round may take several *attempts*, each with a *ballot* that names its leader. When a peer joins an attempt, it
reports any vote that it has cast in an earlier one, because the leader must then propose that vote's *value* again.
"""

import asyncio
from collections.abc import Callable

import msgspec
import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.chain.records import Value
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.round.attempts import lead
from swarm.round.attempts.joining import check_accepted
from swarm.round.context import Context
from swarm.round.replica import DOUBT_S, MAX_ATTEMPT, MAX_ATTEMPT_SKIP
from swarm.sovereignty.labels import Label
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.chaos.rogue import HONEST, NEWCOMER_ID, NEWCOMER_KEY, RogueNewcomer
from tests.simulated.swarm_helpers import (
    choose_peer,
    contributors_by_chunk,
    finish_and_check,
    id_of,
    ids_of,
    in_virtual_time,
    latest_round,
    refusal_reasons,
    round_context,
    start_peers,
    start_swarm,
    swarm_events,
    wait_until,
)
from tests.simulation import REGIONS, Simulation

WITNESS = 9
"""The number of a voter without a model."""
FAR_ROUND = 10**6


async def start_honest_swarm(link: Link | None = None) -> Simulation:
    sim = Simulation(consortium_charter(len(HONEST)), seed=1, link=link)
    await start_peers(sim, HONEST)
    await sim.until_round(2)
    return sim


def abort_reasons(sim: Simulation) -> set[str]:
    return {event.reason for event in swarm_events(sim, events.RoundAborted)}


def invent_vote(sim: Simulation, ctx: Context, rogue: RogueNewcomer) -> wire.Accepted:
    """Return a vote for a well-formed value that the rogue has made up, with only itself in the roster."""
    ballot = wire.Ballot(999, NEWCOMER_ID)
    own_join = rogue.make_join(ctx, ballot, contributes=True, dialable=True).join
    signed_roster = wire.seal(NEWCOMER_KEY, wire.Roster(sim.run_info.id, ctx.round, ballot, (own_join,)))
    chunks = sim.run_info.grid.chunks
    value = Value(
        run_id=sim.run_info.id,
        epoch=0,
        round=ctx.round,
        previous=ctx.head.record_digest,
        base_digest=ctx.head.state_digest,
        roster=signed_roster,
        weights=(1,),
        chunk_digests=(bytes(32),) * chunks,
        contributors=(b"\x01",) * chunks,
        state_digest=bytes(32),
    )
    return wire.Accepted(ballot, wire.encode(value))


@pytest.mark.parametrize("is_well_formed", [True, False], ids=["well-formed value", "unreadable value"])
@in_virtual_time
async def test_vote_reported_by_a_newcomer_is_not_proposed(is_well_formed: bool) -> None:
    sim = await start_honest_swarm()
    rogue = RogueNewcomer(sim)
    ctx = round_context(sim, 0)
    vote = invent_vote(sim, ctx, rogue) if is_well_formed else wire.Accepted(ctx.ballot(1), b"x")

    await rogue.send(choose_peer(sim, leads=True), rogue.make_join(ctx, ctx.ballot(1), accepted=vote))
    open_round = ctx.round
    await sim.until_round(open_round, *HONEST, within_s=10)

    assert ids_of(HONEST) <= set(sim.decided(0, open_round).roster.peers)
    assert not abort_reasons(sim)
    await finish_and_check(sim)


@in_virtual_time
async def test_impossible_reported_vote_is_refused() -> None:
    sim = await start_honest_swarm()
    ctx = round_context(sim, 0)
    joined_ballot = ctx.ballot(1)
    unreadable = wire.Accepted(joined_ballot, b"x")
    of_attempt_zero = wire.Accepted(wire.Ballot(0, ctx.me), b"x")
    of_later_attempt = wire.Accepted(ctx.ballot(2), b"x")
    invented = invent_vote(sim, ctx, RogueNewcomer(sim))

    for vote in (unreadable, of_attempt_zero, of_later_attempt, invented):
        with pytest.raises(ProtocolError, match=r"bad frame|a vote in an impossible ballot"):
            check_accepted(ctx.replica, joined_ballot, vote)
    check_accepted(ctx.replica, joined_ballot, None)  # reporting no vote is fine
    await sim.finish()


@in_virtual_time
async def test_only_the_leader_can_call_an_attempt_and_the_jump_is_bounded() -> None:
    sim = Simulation(consortium_charter(len(HONEST)), seed=1)
    sim.training_s = lambda: 1000.0  # so round 1 stays open
    await start_peers(sim, HONEST)
    await asyncio.sleep(5)
    ctx = round_context(sim, 0)

    # A call to an attempt that the caller does not lead is refused.
    await RogueNewcomer(sim).send(0, wire.CallToAttempt(ctx.round, ctx.ballot(5)))
    await wait_until(lambda: refusal_reasons(sim, [0]), every_s=0.01, within_s=100)
    assert ctx.inbox.called_attempt <= 1

    # A voter that claims a huge attempt moves the peer only a few attempts ahead, however often it does so.
    status = wire.Status(head=0, head_digest=b"", attempt=2 * MAX_ATTEMPT, phase="")
    for _ in range(2):
        ctx.receive_status(id_of(1), status)
        assert ctx.inbox.called_attempt == ctx.open_round.attempt + MAX_ATTEMPT_SKIP
    await sim.finish()


@in_virtual_time
async def test_peer_far_behind_in_attempts_catches_up_with_the_others() -> None:
    sim = await start_honest_swarm()

    # Peers 0 and 1 jump ahead, and peer 2 stays at the first attempt.
    for number in (0, 1):
        inbox = round_context(sim, number).inbox
        inbox.called_attempt = 60
        inbox.changed.fire()

    await sim.until_round(latest_round(sim) + 2, within_s=60)
    await finish_and_check(sim)


@in_virtual_time
async def test_live_but_hanging_leader_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    hanging_leader: str | None = None
    real_reduce = lead.reduce

    async def hang_as_first_leader_of_round_3(ctx: Context, reduction: Reduction) -> None:
        nonlocal hanging_leader
        if ctx.round == 3 and hanging_leader is None:
            hanging_leader = ctx.me
        if ctx.me == hanging_leader:
            await asyncio.sleep(10_000)
        await real_reduce(ctx, reduction)

    monkeypatch.setattr(lead, "reduce", hang_as_first_leader_of_round_3)

    sim = await start_honest_swarm()
    await sim.until_round(3, within_s=90)

    assert hanging_leader is not None
    assert "the leader is alive, but no proposal came from it in time" in abort_reasons(sim)
    await finish_and_check(sim)


@pytest.mark.parametrize("peers", [2, 3])
@in_virtual_time
async def test_non_contributors_do_not_stop_the_rounds(peers: int) -> None:
    """All peers but the first have private data, so their gates let no update out. No cap demands a second one."""
    private_peers = range(1, peers)
    sim = await start_swarm(change_charter(consortium_charter(peers), weights={"cap_percent": 100}), seed=1)
    for number in private_peers:
        engine = sim.peers[number].engine
        assert engine is not None
        engine._gate._label = Label.PRIVATE

    await sim.until_round(3, within_s=30)

    for contributors in contributors_by_chunk(sim.decided(0, 3)):
        assert contributors.isdisjoint(ids_of(private_peers))
    await sim.finish()


def make_record_without_votes(round_number: int) -> wire.PushRecord:
    value = msgspec.msgpack.encode({"round": round_number})
    return wire.PushRecord(msgspec.msgpack.encode({"value": value}))


@pytest.mark.parametrize(
    "make_claim",
    [
        pytest.param(lambda rogue, ctx: make_record_without_votes(ctx.round), id="record of the open round"),
        pytest.param(lambda rogue, ctx: make_record_without_votes(FAR_ROUND), id="record of a far round"),
        pytest.param(lambda rogue, ctx: rogue.make_join(ctx, ctx.ballot(1), round=FAR_ROUND), id="join of a far round"),
    ],
)
@in_virtual_time
async def test_a_flood_of_claims_does_not_stop_the_rounds(
    make_claim: Callable[[RogueNewcomer, Context], wire.Frame],
) -> None:
    """Each frame falsely suggests to its recipient that it has fallen behind."""
    sim = await start_honest_swarm(Link(min_latency_s=0.05, max_latency_s=0.08))
    rogue = RogueNewcomer(sim)

    async def flood() -> None:
        while True:
            for number in HONEST:
                stream = await rogue.send(number, make_claim(rogue, round_context(sim, number)))
                asyncio.get_running_loop().call_later(1, stream.close)
            await asyncio.sleep(0.05)

    flooding = asyncio.create_task(flood())
    await sim.until_round(latest_round(sim) + 5, *HONEST, within_s=10 * DOUBT_S)
    flooding.cancel()
    await finish_and_check(sim)


@in_virtual_time
async def test_a_mean_of_too_few_members_is_not_committed_where_states_cross_borders(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation(consortium_charter(3, regions=REGIONS, ceiling_s=30.0), seed=1)
    monkeypatch.setattr("swarm.round.timing.shortages._min_members", lambda run: 1)  # Honest peers would not even try.

    # Owners make no mean of only two members' updates.
    await start_peers(sim, (0, 1))
    with pytest.raises(TimeoutError):
        await sim.until_round(1, within_s=60)
    assert "nobody gave an update" in abort_reasons(sim)

    await sim.start(2)
    await sim.until_round(3, within_s=120)
    await finish_and_check(sim)


@in_virtual_time
async def test_witness_still_votes_after_requests_for_far_future_rounds() -> None:
    sim = Simulation(consortium_charter(2, witnesses=(id_of(WITNESS),)), seed=1)
    await sim.start_witness(WITNESS)
    rogue = RogueNewcomer(sim)

    for claimed_leader in (NEWCOMER_ID, id_of(0)):
        for round_number in (wire.MAX_ROUND, 1):
            await rogue.send(WITNESS, wire.Prepare(round_number, wire.Ballot(1, claimed_leader)))
    await start_peers(sim, (0, 1))
    await sim.until_round(2, 0, 1)

    # Without peer 1, peer 0 needs the witness for two of three votes.
    sim.kill(1)
    await sim.until_round(6, 0, within_s=120)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_witness_that_was_away_is_given_what_it_missed() -> None:
    sim = await start_swarm(consortium_charter(2, witnesses=(id_of(WITNESS),), ceiling_s=10.0), seed=1, until_round=5)
    witness = await sim.start_witness(WITNESS)
    assert witness.store.load_record(1) is None

    # Without peer 1, peer 0 needs the witness for two of three votes.
    sim.kill(1)
    last_missed = sim.committed(0)
    await sim.until_round(last_missed + 2, 0, within_s=120)

    for round_number in range(1, last_missed + 1):
        assert witness.store.load_record(round_number) is not None
    await finish_and_check(sim)
