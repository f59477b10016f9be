"""Tests that an open run continues when one volunteer, the rogue, sends whatever its own key can sign.

Volunteers sign their own passports, so the rogue can give itself any passport. Peer 0 is the member's server.
"""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from swarm.charter import passport as passports
from swarm.net import wire
from swarm.round.attempts import follow, joining, shared_steps
from swarm.round.attempts.lead import Leader
from swarm.round.context import Context
from swarm.round.outcome import AttemptError
from swarm.sovereignty.privacy import Spent
from tests.long import LONG
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    id_of,
    in_virtual_time,
    refusal_reasons,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
)

VOLUNTEERS = {1, 2, 3}
PRIVACY_STATEMENT = Spent(
    unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0, steps=3, accountant="made up"
)
"""A roster normally holds only a summary of a volunteer's join, but it holds the whole join if that has a statement."""


def with_passport(join: wire.Join, ctx: Context, *, valid_from_s: float, valid_until_s: float) -> wire.Join:
    """Return the join with a new passport, whose times are counted from now."""
    now_s = ctx.peer.wall_clock()
    signed = passports.volunteer(ctx.peer.identity, ctx.run.charter, "DE", now_s + valid_until_s, now_s + valid_from_s)
    return replace(join, passport=passports.encode(signed))


SpoilJoin = Callable[[wire.Join, Context], wire.Join]
SPOILT_JOINS: dict[str, SpoilJoin] = {
    "expired": lambda join, ctx: with_passport(join, ctx, valid_from_s=-2000, valid_until_s=-1000),
    "about to expire": lambda join, ctx: with_passport(join, ctx, valid_from_s=0, valid_until_s=2),
    "not yet valid": lambda join, ctx: with_passport(join, ctx, valid_from_s=10**9, valid_until_s=2 * 10**9),
    "too long": lambda join, ctx: replace(join, accepted=wire.Accepted(ctx.ballot(1), bytes(100_000))),
}


@pytest.mark.parametrize("spoil", SPOILT_JOINS.values(), ids=SPOILT_JOINS.keys())
@in_virtual_time
async def test_join_that_would_invalidate_the_roster_is_left_out(
    spoil: SpoilJoin, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = await start_timed_run(trainers=len(VOLUNTEERS), rounds=2)
    (rogue,) = VOLUNTEERS - voting_peers(sim, 0)
    real_make_signed_join = follow.make_signed_join

    def make_signed_join(ctx: Context, *arguments: Any) -> wire.Sealed:
        signed = real_make_signed_join(ctx, *arguments)
        if ctx.me != id_of(rogue):
            return signed
        join = replace(wire.decode(signed.payload, wire.Join), privacy=PRIVACY_STATEMENT)
        return ctx.peer.seal(spoil(join, ctx))

    monkeypatch.setattr(follow, "make_signed_join", make_signed_join)
    await run_more_rounds(sim, 2, *voting_peers(sim, 0))

    assert counted_peers(sim, 0) == VOLUNTEERS - {rogue}
    assert sim.decided(0, sim.committed(0)).roster.ballot.attempt == 1
    await finish_and_check(sim)


@in_virtual_time
async def test_a_statement_of_an_impossible_round_stops_no_peer() -> None:
    """A join may carry an owner's signed statement of too long a mean, as proof against that owner."""
    sim = await start_timed_run(trainers=len(VOLUNTEERS), rounds=2)
    (rogue,) = VOLUNTEERS - voting_peers(sim, 0)
    ctx = round_context(sim, rogue)
    statement = wire.MeanMade(
        ctx.run.id, round=-1, roster=b"", chunk=0, is_sum=False, digest=b"", rms=9.0, min_rms=0.0, max_rms=1.0
    )
    request = wire.JoinRound(follow.make_signed_join(ctx, ctx.ballot(1), None), (ctx.peer.seal(statement),))

    await ctx.peer.push([id_of(voter) for voter in voting_peers(sim, 0)], request)
    await run_more_rounds(sim, 2)

    assert any("impossible round" in reason for reason in refusal_reasons(sim, [0]))
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_a_voter_that_reports_a_vote_for_a_made_up_value_stops_no_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader must normally propose again a value (a round's outcome) that a voter reports from an earlier attempt.

    Nobody has the means that the made-up value names, but the other two voters show that it cannot have been decided.
    """
    sim = await start_timed_run(trainers=2, rounds=2)
    rogue_ctx = round_context(sim, 1)
    made_up_votes = dict[int, wire.Accepted]()
    real_vote = shared_steps.vote
    real_reported_vote = joining._reported_vote
    real_form = Leader.form

    async def fail_first_attempts(
        ctx: Context, ballot: wire.Ballot, candidate: shared_steps.Candidate, *_: object
    ) -> wire.Sealed | None:
        """Cast no follower's vote in a round's first attempt, and derive the rogue's made-up value from it."""
        if ballot.attempt > 1:
            return await real_vote(ctx, ballot, candidate)
        unknown_digests = [bytes(32)] * len(candidate.value.chunk_digests)
        made_up_value = wire.with_fields(candidate.encoded, chunk_digests=unknown_digests)
        made_up_votes[ctx.round] = wire.Accepted(ballot, made_up_value)
        return None

    def reported_vote(ctx: Context) -> wire.Accepted | None:
        return made_up_votes.get(ctx.round) if ctx is rogue_ctx else real_reported_vote(ctx)

    async def form_unless_rogue(leader: Leader) -> None:
        if leader._ctx is rogue_ctx:
            raise AttemptError("it never leads")
        await real_form(leader)

    monkeypatch.setattr(follow, "vote", fail_first_attempts)
    monkeypatch.setattr(joining, "_reported_vote", reported_vote)
    monkeypatch.setattr(Leader, "form", form_unless_rogue)
    await run_more_rounds(sim, 2)

    assert made_up_votes
    assert counted_peers(sim, 0) == {1, 2}
    await finish_and_check(sim)
