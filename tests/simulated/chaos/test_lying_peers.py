"""Tests that rounds continue despite admitted peers that lie, leaders that hang and peers that send no update."""

import asyncio
from collections.abc import Callable

import msgspec
import pytest

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.chain.records import Value
from swarm.chain.roster import read_roster
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.round import lead as leading
from swarm.round.context import Context
from swarm.round.joining import check_accepted
from swarm.round.replica import DOUBT_S, MAX_ATTEMPT, MAX_ATTEMPT_SKIP
from swarm.sovereignty.labels import Label
from tests.simulated.chaos.rogue import ROGUE, Rogue, ctx_of, three_peers, until
from tests.simulation import Simulation, make_charter, peer_identity


def led(ctx: Context, attempt: int) -> wire.Ballot:
    """The first ballot from `attempt` on that this peer leads."""
    return next(ballot for ballot in map(ctx.ballot, range(attempt, attempt + 100)) if ballot.leader == ctx.me)


def invented(sim: Simulation, ctx: Context, rogue: Rogue) -> wire.Accepted:
    """A vote for a value of the rogue's own making: a roster of itself alone in a ballot of its own."""
    ballot = wire.Ballot(999, ROGUE.peer_id)
    alone = rogue.join(ctx, ballot, contributes=True, dialable=True).join
    sealed = wire.seal(ROGUE, wire.Roster(sim.run_info.id, ctx.round, ballot, (alone,)))
    roster = read_roster(sealed, sim.run_info, ctx.head.state_digest)
    chunks = sim.run_info.grid.chunks
    value = Value(
        run_id=sim.run_info.id,
        epoch=0,
        round=ctx.round,
        previous=ctx.head.record_digest,
        base_digest=ctx.head.state_digest,
        roster=sealed,
        weights=roster.weights,
        chunk_digests=(bytes(32),) * chunks,
        contributors=(roster.bitmap({0}),) * chunks,
        state_digest=bytes(32),
    )
    return wire.Accepted(ballot, wire.encode(value))


@pytest.mark.parametrize("is_readable", [True, False])
def test_vote_reported_by_a_newcomer_is_not_proposed(is_readable: bool) -> None:
    async def main() -> None:
        sim = await three_peers()
        rogue = Rogue(sim)
        ctx = ctx_of(sim, 0)
        leader = next(number for number in range(3) if sim.peers[number].id == ctx.ballot(1).leader)
        accepted = invented(sim, ctx, rogue) if is_readable else wire.Accepted(ctx.ballot(1), b"x")
        await rogue.send(leader, rogue.join(ctx, ctx.ballot(1), accepted=accepted))
        opened = ctx.round
        await sim.until_round(opened, 0, 1, 2, within_s=10)
        assert {peer.id for peer in map(sim.peers.get, range(3)) if peer} <= set(sim.decided(0, opened).roster.peers)
        assert not any(sim.peers[number].events_of(events.RoundAborted) for number in range(3))
        await sim.finish()
        sim.check()

    run_virtual(main())


def test_impossible_reported_vote_is_refused() -> None:
    async def main() -> None:
        sim = await three_peers()
        rogue = Rogue(sim)
        ctx = ctx_of(sim, 0)
        for accepted in (
            wire.Accepted(ctx.ballot(1), b"x"),
            wire.Accepted(wire.Ballot(0, ctx.me), b"x"),
            wire.Accepted(ctx.ballot(2), b"x"),
            invented(sim, ctx, rogue),
        ):
            with pytest.raises(ProtocolError, match=r"bad frame|a vote in an impossible ballot"):
                check_accepted(ctx.replica, ctx.ballot(1), accepted)
        check_accepted(ctx.replica, ctx.ballot(1), None)
        await sim.finish()

    run_virtual(main())


def test_only_the_leader_can_call_an_attempt_and_the_jump_is_bounded() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        sim.training_s = lambda: 1000.0
        for number in range(3):
            await sim.start(number)
        await asyncio.sleep(5)
        ctx = ctx_of(sim, 0)
        await Rogue(sim).send(0, wire.CallToAttempt(ctx.round, ctx.ballot(5)))
        await until(lambda: bool(sim.peers[0].events_of(events.FrameRefused)))
        assert ctx.inbox.called_attempt <= 1
        ctx.receive_status(sim.peers[1].id, wire.Status(0, b"", MAX_ATTEMPT * 2, ""))
        assert ctx.inbox.called_attempt == ctx.open_round.attempt + MAX_ATTEMPT_SKIP
        ctx.receive_status(sim.peers[1].id, wire.Status(0, b"", MAX_ATTEMPT * 2, ""))
        assert ctx.inbox.called_attempt == ctx.open_round.attempt + MAX_ATTEMPT_SKIP
        await sim.finish()

    run_virtual(main())


def test_peer_far_behind_in_attempts_catches_up_with_the_others() -> None:
    async def main() -> None:
        sim = await three_peers()
        for number in (0, 1):
            ctx_of(sim, number).inbox.called_attempt = 60
            ctx_of(sim, number).inbox.changed.fire()
        await sim.until_round(max(sim.committed(number) for number in range(3)) + 2, within_s=60)
        await sim.finish()
        sim.check()

    run_virtual(main())


def test_live_but_hanging_leader_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    hung: list[str] = []
    reduce = leading.reduce

    async def hang(ctx: Context, reduction: Reduction) -> None:
        if ctx.round == 3 and not hung:
            hung.append(ctx.me)
        if hung == [ctx.me]:
            await asyncio.sleep(10_000)
        await reduce(ctx, reduction)

    monkeypatch.setattr(leading, "reduce", hang)

    async def main() -> None:
        sim = await three_peers()
        await sim.until_round(3, within_s=90)
        assert hung
        reasons = {event.reason for peer in sim.peers.values() for event in peer.events_of(events.RoundAborted)}
        assert "the leader is alive, but no proposal came from it in time" in reasons
        await sim.finish()
        sim.check()

    run_virtual(main())


@pytest.mark.parametrize(("peers", "private"), [(2, (1,)), (3, (1, 2))])
def test_non_contributors_do_not_stop_the_rounds(peers: int, private: tuple[int, ...]) -> None:
    async def main() -> None:
        sim = Simulation(make_charter(peers), seed=1)
        for number in range(peers):
            peer = await sim.start(number)
            if number in private and peer.engine is not None:
                peer.engine._gate._label = Label.PRIVATE
        await sim.until_round(3, within_s=30)
        decided = sim.decided(0, 3)
        roster = decided.roster
        gave = {
            roster.peers[participant]
            for bitmap in decided.value.contributors
            for participant in roster.contributors(bitmap)
        }
        assert not gave & {sim.peers[number].id for number in private}
        await sim.finish()

    run_virtual(main())


def worthless_record(_rogue: Rogue, ctx: Context) -> wire.Frame:
    return wire.PushRecord(msgspec.msgpack.encode({"value": msgspec.msgpack.encode({"round": ctx.round})}))


def record_of_a_far_round(_rogue: Rogue, _ctx: Context) -> wire.Frame:
    return wire.PushRecord(msgspec.msgpack.encode({"value": msgspec.msgpack.encode({"round": 10**6})}))


def join_of_a_far_round(rogue: Rogue, ctx: Context) -> wire.Frame:
    return rogue.join(ctx, ctx.ballot(1), round=10**6)


@pytest.mark.parametrize("claim", [worthless_record, record_of_a_far_round, join_of_a_far_round])
def test_a_flood_of_claims_does_not_stop_the_rounds(claim: Callable[[Rogue, Context], wire.Frame]) -> None:
    async def main() -> None:
        sim = await three_peers(Link(min_latency_s=0.05, max_latency_s=0.08))
        rogue = Rogue(sim)

        async def flood() -> None:
            while True:
                for number in range(3):
                    stream = await rogue.send(number, claim(rogue, ctx_of(sim, number)))
                    asyncio.get_running_loop().call_later(1, stream.close)
                await asyncio.sleep(0.05)

        flooding = asyncio.create_task(flood())
        began = max(sim.committed(number) for number in range(3))
        await sim.until_round(began + 5, 0, 1, 2, within_s=10 * DOUBT_S)
        flooding.cancel()
        await sim.finish()
        sim.check()

    run_virtual(main())


def test_a_mean_of_too_few_members_is_not_committed_where_states_cross_borders() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3, min_contributors=3), seed=1)
        await sim.start(0)
        await sim.start(1)
        with pytest.raises(TimeoutError):
            await sim.until_round(1, within_s=60)
        reasons = {event.reason for peer in sim.peers.values() for event in peer.events_of(events.RoundAborted)}
        assert "nobody gave an update" in reasons  # its owners made no mean of the two that could cross
        await sim.start(2)
        await sim.until_round(3, within_s=120)
        await sim.finish()
        sim.check()

    run_virtual(main())


def test_witness_still_votes_after_requests_for_far_future_rounds() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(2, witnesses=(peer_identity(9).peer_id,)), seed=1)
        await sim.start_witness(9)
        rogue = Rogue(sim)
        for ballot in (wire.Ballot(1, ROGUE.peer_id), wire.Ballot(1, peer_identity(0).peer_id)):
            for number in (wire.MAX_ROUND, 1):
                await rogue.send(9, wire.Prepare(number, ballot))
        await sim.start(0)
        await sim.start(1)
        await sim.until_round(2, 0, 1)
        sim.kill(1)
        await sim.until_round(6, 0, within_s=120)
        await sim.finish()
        sim.check()

    run_virtual(main())


def test_a_witness_that_was_away_is_given_what_it_missed() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(2, witnesses=(peer_identity(9).peer_id,), ceiling_s=10.0), seed=1)
        await sim.start(0)
        await sim.start(1)
        await sim.until_round(5)
        await sim.start_witness(9)
        assert sim.peers[9].store.load_record(1) is None
        sim.kill(1)
        last_committed = sim.committed(0)
        await sim.until_round(last_committed + 2, 0, within_s=120)
        assert all(sim.peers[9].store.load_record(number) is not None for number in range(1, last_committed + 1))
        await sim.finish()
        sim.check()

    run_virtual(main())
