"""Makes a peer's signed join to an attempt, and checks the earlier vote that a voter reports with its promise."""

import msgspec

from swarm.chain.records import DIGEST_BYTES
from swarm.chain.seat import MAX_HELD_OUT, MAX_HELD_OUT_AGE
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.aggregation import entry
from swarm.round.context import SHORT_CALL_S, Context
from swarm.round.deadlines import Phase
from swarm.round.outcome import Offer
from swarm.round.spreading import are_many


def sealed_join(ctx: Context, ballot: wire.Ballot, offer: Offer | None) -> wire.Sealed:
    """This peer's join. The promise that it carries must be on disk already."""
    gives, mask_key = entry(ctx, ballot, offer)
    held_out, held_out_age = _held_out(ctx)
    return ctx.seal(
        wire.Join(
            run_id=ctx.run.id,
            round=ctx.round,
            ballot=ballot,
            base_digest=ctx.head.state_digest,
            passport=ctx.passport.encoded(),
            contributes=gives,
            dialable=ctx.is_dialable,
            tokens=0 if offer is None else offer.tokens,
            reduce_s=ctx.limit_s(Phase.REDUCE, ballot.attempt),
            up_bps=ctx.link.rates_bps[0],
            down_bps=ctx.link.rates_bps[1],
            accepted=_reported_vote(ctx),
            tokens_per_s=0.0 if offer is None else offer.tokens_per_s,
            mask_key=mask_key,
            rules=ctx.run.rules.in_force,
            privacy=None if offer is None or offer.receipt is None else offer.receipt.spent,
            is_auxiliary=ctx.is_auxiliary,
            is_part_time=ctx.is_part_time and ctx.run.charter.is_clocked,
            leaves=ctx.is_leaving or (ctx.run.charter.is_clocked and ctx.round == ctx.last_round),
            held_out=held_out,
            held_out_age=held_out_age,
        )
    )


def _held_out(ctx: Context) -> tuple[float | None, int]:
    """The trainer's newest loss on the run's held-out text, and its age in rounds."""
    scored = ctx.trainer.held_out
    if scored is None or scored.term != ctx.electorate.term or not ctx.gate.may_tell_loss:
        return None, 0  # after a rollback, the loss may be of a base that was given up
    age = ctx.head.round - scored.round
    is_told = ctx.run.charter.is_clocked and 0 <= age <= MAX_HELD_OUT_AGE
    return (min(max(0.0, scored.loss), MAX_HELD_OUT), age) if is_told else (None, 0)


def _reported_vote(ctx: Context) -> wire.Accepted | None:
    """This voter's highest vote. Many voters report the same long value, so they give only its digest."""
    accepted = ctx.acceptor.accepted_in(ctx.round) if ctx.me in ctx.electorate.voters else None
    if accepted is None or not are_many(ctx.run, len(ctx.electorate.voters)):
        return accepted
    return wire.Accepted(accepted.ballot, ctx.passing.hold(accepted.value).digest)


async def with_value(ctx: Context, join: wire.Join, voter: PeerId) -> wire.Join:
    """A voter's join with the value of its vote, if it gave only the digest.

    Raises:
        StreamLostError: the voter does not give the value. Its promise must not count without it.
    """
    if join.accepted is None or len(join.accepted.value) != DIGEST_BYTES or not ctx.run.charter.is_clocked:
        return join
    own = ctx.acceptor.accepted_in(ctx.round)
    if own is not None:
        ctx.passing.hold(own.value)
    value = await ctx.passing.fetch(join.accepted.value, wire.MAX_CONTROL_BYTES, [voter], SHORT_CALL_S)
    if value is None:
        raise StreamLostError(f"{voter} does not give the value that it has voted for")
    return msgspec.structs.replace(join, accepted=wire.Accepted(join.accepted.ballot, value))


def check_accepted(ctx: Context, ballot: wire.Ballot, accepted: wire.Accepted | None) -> None:
    """Checks the vote that a voter reports when it promises `ballot`. With an impossible vote the promise is void.

    Raises:
        ProtocolError: the vote's ballot is impossible or later than the promise, or its value cannot follow this head.
    """
    if accepted is None:
        return
    if accepted.ballot > ballot or not ctx.electorate.has_ballot(ctx.run.id, ctx.round, accepted.ballot):
        raise ProtocolError("a vote in a ballot that is none, or later than the promise it comes with")
    ctx.head.mark.read(ctx.run, accepted.value)
