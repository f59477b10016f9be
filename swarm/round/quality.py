"""The quality stage of an attempt, between the reduction and the proposal: members score the candidate base.

    leader      tells its guests which state the results lead to, scores it itself, and collects their votes until all
                have answered or the deadline is over; the votes go into the value (swarm.chain.quality counts them)
    follower    computes the candidate from the results it holds, has its trainer score it, and sends its vote to the
                leader and every elector (swarm.round.told_votes)
    elector     votes for no value whose outcome would be the other one with the votes that members told it

A member without held-out data, or with other results than the leader's, answers that it gives no vote.

No peer can check a vote: it is a member's word about its own data. It takes more than half of them to reject a base.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from swarm import events
from swarm.chain.quality import tally_of
from swarm.chain.roster import Roster
from swarm.charter.manifest import NoFloor
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.seats import Guest
from swarm.round.spreading import tell_all
from swarm.round.successors import ComputedState
from swarm.sovereignty.permit import Denied, Permit
from swarm.storage.head import Successor, unchanged


@dataclass(frozen=True)
class Verdict:
    """The members' votes on a candidate and what follows from them, as a value states it."""

    candidate: bytes
    votes: tuple[wire.Sealed, ...]
    is_rejected: bool
    successor: Successor
    """The state that the round leads to: the candidate, or the head unchanged."""


async def put_to_members(ctx: Context, roster: Roster, guests: Sequence[Guest], held: ComputedState) -> Verdict:
    """The leader's half: collects the roster's votes and counts them. Without a quality floor it asks no member."""
    if isinstance(ctx.run.charter.quality, NoFloor):
        return Verdict(b"", (), False, held.successor)
    candidate = held.successor.state_digest
    votes = await _collect(ctx, roster, guests, held)
    found = tally_of(ctx.run, roster, votes, base=ctx.head.state_digest, candidate=candidate)
    successor = unchanged(ctx.head) if found.is_rejected else held.successor
    return Verdict(candidate, votes, found.is_rejected, successor)


@dataclass(frozen=True)
class Word:
    """A vote on a candidate, or that there is none, with the gate's permit."""

    frame: wire.CastQuality | wire.NoQuality
    permit: Permit | None = None


async def own_word(ctx: Context, scored: ComputedState | None, candidate: bytes) -> Word:
    """This peer's signed vote on a candidate, or `NoQuality` if it has no results, no held-out data or no permit."""
    nothing = Word(wire.NoQuality(ctx.round, candidate))
    rule = ctx.run.charter.quality
    if scored is None or scored.successor.is_released or ctx.trainer.scorer is None or isinstance(rule, NoFloor):
        return nothing
    head, successor = ctx.head, scored.successor
    with head.base_N.pin() as base_N, successor.vectors[0].pin() as candidate_N:
        said = await ctx.trainer.scorer.opinion(
            (head.state_digest, base_N), (successor.state_digest, candidate_N), rule.tolerance_percent
        )
    if said is None:
        return nothing
    permit = ctx.gate.check_verdict(round_number=ctx.round)
    if isinstance(permit, Denied):
        ctx.sink(events.Note(text=f"no quality vote of round {ctx.round}: {permit.reason} ({permit.code})"))
        return nothing
    vote = wire.QualityVote(
        run_id=ctx.run.id,
        round=ctx.round,
        base_digest=head.state_digest,
        candidate=successor.state_digest,
        accepts=said.accepts,
        change_percent=said.change_percent if ctx.gate.may_tell_change else None,
    )
    return Word(wire.CastQuality(ctx.seal(vote)), permit)


def spread(ctx: Context, word: Word, leader: PeerId) -> None:
    """Sends this peer's vote to all electors but the leader, so that no leader can leave it out unseen."""
    told_quality(ctx, ctx.me, word.frame)
    electors = ctx.electorate.voters - ctx.electorate.undialable - {ctx.me, leader}
    ctx.in_background(ctx.push(sorted(electors), word.frame, word.permit))


def told_quality(ctx: Context, author: PeerId, word: wire.CastQuality | wire.NoQuality) -> None:
    """Takes a quality vote from its author. Raises ProtocolError for a vote that is not the author's own."""
    ctx.told_votes.note(ctx.run, ctx.round, author, word)
    ctx.seats.changed.fire()


async def _collect(
    ctx: Context, roster: Roster, guests: Sequence[Guest], held: ComputedState
) -> tuple[wire.Sealed, ...]:
    """Asks all peers of the roster, this leader included, and waits until all have answered or time is up.

    A peer whose stream breaks may still have told other electors. So it gets the least deadline like all others
    (`objecting.hear_members`).
    """
    began_s, candidate = monotonic_s(), held.successor.state_digest
    for guest in guests:
        guest.quality = None
    tell_all(ctx, guests, wire.AskQuality(held.chunk_digests, candidate))
    least_s = began_s + ctx.run.charter.deadlines.floor_s
    until_s = began_s + ctx.limit_s(Phase.SCORE, roster.ballot.attempt)
    scoring = asyncio.create_task(_say_own(ctx, held))
    scoring.add_done_callback(lambda _: ctx.seats.changed.fire())
    try:
        while True:
            silent = [guest for guest in guests if guest.quality is None]
            if scoring.done() and not silent:
                ctx.book.observe(Phase.SCORE, monotonic_s() - began_s)
                break
            waits_on = not scoring.done() or not all(guest.is_lost for guest in silent)
            left_s = (until_s if waits_on else min(least_s, until_s)) - monotonic_s()
            if left_s <= 0:
                break
            await ctx.seats.changed.wait_within(left_s)
        if scoring.done():
            scoring.result()
    finally:
        scoring.cancel()
    votes = dict(ctx.told_votes.votes(roster, candidate))
    votes |= {guest.peer: guest.quality.vote for guest in guests if isinstance(guest.quality, wire.CastQuality)}
    return tuple(_good(ctx, roster, votes, candidate))


async def _say_own(ctx: Context, held: ComputedState) -> None:
    spread(ctx, await own_word(ctx, held, held.successor.state_digest), ctx.me)


def _good(ctx: Context, roster: Roster, votes: dict[PeerId, wire.Sealed], candidate: bytes) -> list[wire.Sealed]:
    """The valid votes, in order of peer id. A single bad vote would make the whole value invalid."""
    good: list[wire.Sealed] = []
    for peer, sealed in sorted(votes.items()):
        try:
            if sealed.author != peer:
                raise ProtocolError("a quality vote of somebody else")
            tally_of(ctx.run, roster, (sealed,), base=ctx.head.state_digest, candidate=candidate)
        except ProtocolError as error:
            ctx.sink(events.FrameRefused(peer=peer, reason=str(error)))
            continue
        good.append(sealed)
    return good
