"""Makes a peer's signed join to an attempt, and checks the earlier vote that a voter reports with its promise."""

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.aggregation import entry
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.outcome import Offer
from swarm.state.seat import MAX_HELD_OUT


def sealed_join(ctx: Context, ballot: wire.Ballot, offer: Offer | None) -> wire.Sealed:
    """This peer's join. The promise that it carries must be on disk already."""
    gives, mask_key = entry(ctx, ballot, offer)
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
            accepted=ctx.acceptor.accepted_in(ctx.round) if ctx.me in ctx.electorate.voters else None,
            tokens_per_s=0.0 if offer is None else offer.tokens_per_s,
            mask_key=mask_key,
            rules=ctx.run.rules.in_force,
            privacy=None if offer is None or offer.receipt is None else offer.receipt.spent,
            is_auxiliary=ctx.is_auxiliary,
            is_part_time=ctx.is_part_time and ctx.run.charter.is_clocked,
            leaves=ctx.is_leaving or ctx.round == ctx.last_round,
            held_out=_held_out(ctx),
        )
    )


def _held_out(ctx: Context) -> float | None:
    scored, loss = ctx.trainer.held_out or (-1, 0.0)
    may_tell = ctx.run.charter.is_clocked and ctx.gate.may_tell_loss
    return min(max(0.0, loss), MAX_HELD_OUT) if scored == ctx.head.round and may_tell else None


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
