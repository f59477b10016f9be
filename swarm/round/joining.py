"""Makes a peer's signed join to an attempt, and weighs the earlier votes that voters report with their promises.

By Paxos, a leader proposes the value of the highest reported vote again. There are two exceptions: values that it can
tell were not decided, or not by the peers that it goes on with.
"""

from collections.abc import Mapping, Set

import msgspec

from swarm.chain.participant import MAX_HELD_OUT, MAX_HELD_OUT_AGE
from swarm.chain.records import DIGEST_BYTES
from swarm.charter.manifest import NoFloor
from swarm.compat.charters import stated_release
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.acceptor import highest, may_be_decided
from swarm.round.broadcast import are_many
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.handover import is_scoring
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.outcome import HeldOutScore, Offer
from swarm.round.replica import Replica

_TRIED_ATTEMPTS = 3


def make_signed_join(
    ctx: Context, ballot: wire.Ballot, offer: Offer | None, scored: HeldOutScore | None = None
) -> wire.Sealed:
    """This peer's join. The promise that it carries must be on disk already."""
    gives, mask_key = ctx.aggregator.entry(ballot, offer)
    held_out, held_out_age = _held_out(ctx, scored)
    return ctx.peer.seal(
        wire.Join(
            run_id=ctx.run.id,
            round=ctx.round,
            ballot=ballot,
            base_digest=ctx.head.state_digest,
            passport=ctx.peer.passport.encoded(),
            contributes=gives,
            dialable=ctx.peer.is_dialable,
            tokens=0 if offer is None else offer.tokens,
            reduce_s=ctx.limit_s(Phase.REDUCE, ballot.attempt),
            up_bps=ctx.aggregator.up_bps,
            down_bps=ctx.peer.link.rates_bps[1],
            accepted=_reported_vote(ctx),
            tokens_per_s=0.0 if offer is None else offer.tokens_per_s,
            mask_key=mask_key,
            rules=ctx.run.rules.in_force,
            privacy=None if offer is None or offer.receipt is None else offer.receipt.spent,
            is_auxiliary=ctx.peer.is_auxiliary,
            is_part_time=ctx.peer.is_part_time,
            leaves=ctx.is_leaving or ctx.round == ctx.last_round,
            held_out=held_out,
            held_out_age=held_out_age,
            is_spent=_is_spent(ctx),
            release=stated_release(ctx.run.charter),
            verdicts=None if ctx.aggregator.spot_checks is None else ctx.aggregator.spot_checks.verdicts(),
        )
    )


def _is_spent(ctx: Context) -> bool:
    """Whether this peer can give to no further secure sum of this round. A voter keeps the update that it voted on."""
    has_voted = ctx.run.secure is not None and ctx.replica.acceptor.accepted_in(ctx.round) is not None
    return has_voted or ctx.aggregator.masks.spent_before == ctx.round


def _held_out(ctx: Context, scored: HeldOutScore | None) -> tuple[float | None, int]:
    """The trainer's newest loss on the run's held-out text, and its age in rounds."""
    if scored is None or scored.term != ctx.voter_set.term or not ctx.peer.gate.may_publish_loss:
        return None, 0  # after a rollback, the loss may be of a base that was given up
    age = ctx.head.round - scored.round
    # In the last record, older scores of slow trainers must not outvote that of the final model.
    is_told = 0 <= age <= (0 if is_scoring(ctx) else MAX_HELD_OUT_AGE)
    return (min(max(0.0, scored.loss), MAX_HELD_OUT), age) if is_told else (None, 0)


def _reported_vote(ctx: Context) -> wire.Accepted | None:
    """This voter's highest vote. Many voters report the same long value, so they give only its digest."""
    accepted = ctx.replica.acceptor.accepted_in(ctx.round) if ctx.me in ctx.voter_set.voters else None
    if accepted is None or not are_many(len(ctx.voter_set.voters)):
        return accepted
    return wire.Accepted(accepted.ballot, ctx.broadcast.cache.hold(accepted.value).digest)


async def fetch_voted_value(ctx: Context, join: wire.Join, voter: PeerId) -> wire.Join:
    """A voter's join with the value of its vote, if it gave only the digest.

    Raises:
        StreamLostError: the voter does not give the value. Its promise must not count without it.
    """
    if join.accepted is None or len(join.accepted.value) != DIGEST_BYTES:
        return join
    own = ctx.replica.acceptor.accepted_in(ctx.round)
    if own is not None:
        ctx.broadcast.cache.hold(own.value)
    value = await ctx.broadcast.cache.fetch(join.accepted.value, wire.MAX_CONTROL_BYTES, [voter], SHORT_CALL_S)
    if value is None:
        raise StreamLostError(f"{voter} does not give the value that it has voted for")
    return msgspec.structs.replace(join, accepted=wire.Accepted(join.accepted.ballot, value))


def check_accepted(replica: Replica, ballot: wire.Ballot, accepted: wire.Accepted | None) -> None:
    """Checks the vote that a voter reports when it promises `ballot`. With an impossible vote the promise is void.

    Raises:
        ProtocolError: the vote's ballot is impossible or later than the promise, or its value cannot follow this head.
    """
    if accepted is None:
        return
    if accepted.ballot > ballot or not replica.voter_set.has_ballot(replica.run.id, replica.round, accepted.ballot):
        raise ProtocolError("a vote in a ballot that is none, or later than the promise it comes with")
    replica.head.mark.read(replica.run, accepted.value)


def vote_to_propose_again(
    replica: Replica, attempt: int, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], promised: Set[PeerId]
) -> wire.Accepted | None:
    """The vote whose value has to be proposed again, given each voter's highest vote; None if there is none.

    `present` are this leader and its guests. `promised` are the witnesses that promised without a seat.
    """
    accepted = highest(
        [vote for vote in votes.values() if not _is_void(replica, attempt, vote.value, votes, present | promised)]
    )
    return accepted if accepted is not None and _can_be_decided_here(replica, accepted.value, present) else None


def _is_void(
    replica: Replica, attempt: int, value: bytes, votes: Mapping[PeerId, wire.Accepted], promised: Set[PeerId]
) -> bool:
    """Whether a value cannot have been decided, and is better given up: with quality votes, or after a few attempts.

    A leader that leaves quality votes out is left alone with its own vote (`QualityFloor.hear_members`). If another
    leader proposed that value again, members that were not there to refuse it the first time could pass it.

    A voter can report a vote for a value whose results nobody has. Leaders give it up too.
    """
    voter_set = replica.voter_set
    made, _ = replica.head.mark.read(replica.run, value)
    is_tried = attempt > _TRIED_ATTEMPTS
    if voter_set.allows_minority or (isinstance(replica.run_of(made).charter.quality, NoFloor) and not is_tried):
        return False
    return not may_be_decided(value, votes, promised & voter_set.voters, voter_set)


def _can_be_decided_here(replica: Replica, value: bytes, present: Set[PeerId]) -> bool:
    """Whether a value with earlier votes can be decided at all; always true where only a quorum may decide.

    Where fewer may go on, the peers that voted for the value may be out of reach. The peers that are here do not wait
    for them: if the others have decided the value, they are on a chain of their own.
    """
    if not replica.voter_set.allows_minority:
        return True
    _, roster = replica.head.mark.read(replica.run, value)
    return replica.voter_set.decides(present, roster.peers)
