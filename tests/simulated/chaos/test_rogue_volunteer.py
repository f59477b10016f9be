"""Tests that the run continues when one volunteer sends whatever its own key can sign."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import passport as passports
from swarm.net import wire
from swarm.round import follow, joining, shared_steps
from swarm.round.context import Context
from swarm.round.lead import Leader
from swarm.round.outcome import AttemptError
from swarm.sovereignty.privacy import Spent
from tests.long import LONG
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
)
from tests.simulation import Simulation

SPENT = Spent("sequence", 1.0, 1e-6, 1.0, 1.0, 3, "made up")
"""A statement of privacy keeps a volunteer's whole join in the roster."""


async def with_rogue() -> tuple[Simulation, int]:
    sim = await start_timed_run(3, rounds=2)
    (rogue,) = {1, 2, 3} - voting_peers(sim, 0)
    return sim, rogue


def passport(ctx: Context, from_s: float, until_s: float) -> dict[str, Any]:
    now_s = ctx.peer.wall_clock()
    signed = passports.volunteer(ctx.peer.identity, ctx.run.charter, "DE", now_s + until_s, now_s + from_s)
    return {"passport": passports.encode(signed)}


JOINS: dict[str, Callable[[Context], dict[str, Any]]] = {
    "expired": lambda ctx: passport(ctx, -2000, -1000),
    "about to expire": lambda ctx: passport(ctx, 0, 2),
    "of the future": lambda ctx: passport(ctx, 10**9, 2 * 10**9),
    "long": lambda ctx: {"accepted": wire.Accepted(ctx.ballot(1), bytes(100_000))},
}


@pytest.mark.parametrize("fault", JOINS)
def test_join_that_would_invalidate_the_roster_is_left_out(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim, rogue = await with_rogue()
        honest = follow.make_signed_join

        def changed(ctx: Context, *given: Any) -> wire.Sealed:
            sealed = honest(ctx, *given)
            if ctx.me != sim.peers[rogue].id:
                return sealed
            return ctx.peer.seal(replace(wire.decode(sealed.payload, wire.Join), privacy=SPENT, **JOINS[fault](ctx)))

        monkeypatch.setattr(follow, "make_signed_join", changed)
        await run_more_rounds(sim, 2, *voting_peers(sim, 0))
        assert counted_peers(sim, 0) == {1, 2, 3} - {rogue}
        assert sim.decided(0, sim.committed(0)).roster.ballot.attempt == 1
        await finish_and_check(sim)

    run_virtual(main())


def test_a_statement_of_an_impossible_round_stops_no_peer() -> None:
    async def main() -> None:
        sim, rogue = await with_rogue()
        ctx = round_context(sim, rogue)
        proof = ctx.peer.seal(wire.MeanMade(ctx.run.id, -1, b"", 0, False, b"", 9.0, 0.0, 1.0))
        join = follow.make_signed_join(ctx, ctx.ballot(1), None)
        await ctx.peer.push([sim.peers[number].id for number in voting_peers(sim, 0)], wire.JoinRound(join, (proof,)))
        await run_more_rounds(sim, 2)
        assert any("impossible round" in event.reason for event in sim.peers[0].events_of(events.FrameRefused))
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_voter_that_reports_a_vote_for_a_made_up_value_stops_no_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody has that value's results. The other two voters show that it was not decided."""

    async def main() -> None:
        sim = await start_timed_run(2, rounds=2)
        ctx = round_context(sim, 1)
        proposed = dict[int, wire.Accepted]()
        honest_vote = shared_steps.vote
        honest_report = joining._reported_vote
        honest_form = Leader.form

        async def vote(own: Context, ballot: wire.Ballot, held: shared_steps.Candidate) -> wire.Sealed | None:
            if ballot.attempt > 1:
                return await honest_vote(own, ballot, held)
            made_up = wire.with_fields(held.encoded, chunk_digests=[bytes(32)] * len(held.value.chunk_digests))
            proposed[own.round] = wire.Accepted(ballot, made_up)
            return None  # the first attempt of each round fails

        def report(own: Context) -> wire.Accepted | None:
            return proposed.get(own.round) if own is ctx else honest_report(own)

        async def form(leader: Leader) -> None:
            if leader._ctx is ctx:
                raise AttemptError("it never leads")
            await honest_form(leader)

        monkeypatch.setattr(follow, "vote", vote)
        monkeypatch.setattr(joining, "_reported_vote", report)
        monkeypatch.setattr(Leader, "form", form)
        await run_more_rounds(sim, 2)
        assert proposed
        assert counted_peers(sim, 0) == {1, 2}
        await finish_and_check(sim)

    run_virtual(main())
