"""Makes a peer's signed join to an attempt, and judges the earlier votes that voters report in theirs.

A *join* is a peer's request to be in an attempt's roster. A voter's join is also its Paxos promise, and reports its
highest earlier vote in the round. The leader must propose the value of the highest reported vote again, because it may
have been decided. The voting rule says which reported votes count (`swarm.chain.voting`).
"""

from collections.abc import Mapping, Set

import msgspec

from swarm.chain.endorsements import check_vote_endorsements
from swarm.chain.participant import MAX_HELD_OUT, MAX_HELD_OUT_AGE
from swarm.chain.records import DIGEST_BYTES, Value
from swarm.chain.voting.rule import VotedValue
from swarm.charter.needs import compares_batches
from swarm.compat.charters import stated_release
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.attempts.broadcast import are_many
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.outcome import HeldOutScore, Offer
from swarm.round.replica import Replica
from swarm.round.schemes.factory import summing_scheme
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.handover import is_scoring

# Joins state the checksum of their batches only in some rounds, because such a join cannot become a compact entry.
_FIRST_BATCHES_ROUND = 2
_BATCHES_EVERY_ROUNDS = 8


def make_signed_join(
    ctx: Context, ballot: wire.Ballot, offer: Offer | None, score: HeldOutScore | None = None
) -> wire.Sealed:
    """Return this peer's signed join to an attempt. A voter's promise of `ballot` must already be on disk."""
    contributes, mask_key = ctx.aggregator.announce_update(ballot, offer)
    held_out, held_out_age = _held_out(ctx, score)
    spot_checker = ctx.aggregator.spot_checks
    # In any other run, a trainer could hide private data in these settings.
    declares_optimizer = contributes and ctx.run.charter.has_declared_optimizer
    may_ask_for_momentum = contributes and ctx.run.charter.has_momentum_on_request
    return ctx.peer.seal(
        wire.Join(
            run_id=ctx.run.id,
            round=ctx.round,
            ballot=ballot,
            base_digest=ctx.head.state_digest,
            passport=ctx.peer.passport.encoded(),
            contributes=contributes,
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
            verdicts=None if spot_checker is None else spot_checker.verdicts(),
            leave_out=ctx.aggregator.member_to_leave_out(),
            optimizer=offer.optimizer if offer is not None and declares_optimizer else None,
            wants_momentum=offer is not None and may_ask_for_momentum and offer.wants_momentum,
            first_batches=_first_batches(ctx, offer) if contributes else 0,
            wanted_round_s=0.0 if offer is None else offer.wanted_round_s,
        )
    )


def _first_batches(ctx: Context, offer: Offer | None) -> int:
    """Return the checksum of the trainer's first batches if a join may state it, and otherwise 0.

    It is derived from the data, so it goes only to peers that may also read this peer's unprotected update.
    """
    if offer is None or offer.receipt is not None or not compares_batches(ctx.run.charter):
        return 0
    return offer.first_batches if ctx.round % _BATCHES_EVERY_ROUNDS == _FIRST_BATCHES_ROUND else 0


def _is_spent(ctx: Context) -> bool:
    """Return whether this peer can enter no further secure sum in this round.

    That is so once it has voted, because its update then belongs to the value that it voted for. It is also so if,
    before a restart, it revealed the mask that kept its update's sum unreadable (its *self-mask*) in this round,
    or if it does not replace an update that a failed sum has spent.
    """
    has_voted = ctx.run.secure is not None and ctx.replica.acceptor.accepted_in(ctx.round) is not None
    return has_voted or ctx.open_round.is_update_spent or ctx.aggregator.masks.spent_before == ctx.round


def _held_out(ctx: Context, score: HeldOutScore | None) -> tuple[float | None, int]:
    """Return the held-out loss to state in a join and its age in rounds, or `(None, 0)` if there is none to state."""
    # A score from another term may belong to a base that a rollback has abandoned.
    if score is None or score.term != ctx.voter_set.term or not ctx.peer.gate.may_publish_loss:
        return None, 0

    # In the last record, the older scores of slow trainers must not outvote those of the final model.
    max_age = 0 if is_scoring(ctx) else MAX_HELD_OUT_AGE
    age = ctx.head.round - score.round
    if not 0 <= age <= max_age:
        return None, 0
    return min(max(0.0, score.loss), MAX_HELD_OUT), age


def _reported_vote(ctx: Context) -> wire.Accepted | None:
    """Return this voter's highest vote in the open round, as its join reports it."""
    if ctx.me not in ctx.voter_set.voters:
        return None
    accepted = ctx.replica.acceptor.vote_to_report(ctx.round, ctx.voter_set)
    if accepted is None or not (ctx.voter_set.faults or are_many(len(ctx.voter_set.voters))):
        return accepted

    # Many voters would all report the same long value, and a faulty leader could have made one that is too long for a
    # join. So they send only its digest, and serve the value on request.
    return msgspec.structs.replace(accepted, value=ctx.broadcast.cache.put(accepted.value).digest)


async def fetch_voted_value(ctx: Context, join: wire.Join, voter: PeerId) -> wire.Join:
    """Return a voter's join with the whole value of its reported vote, fetching it if the join has only the digest.

    Raises:
        StreamLostError: The voter does not supply the value. Its promise must not count then, because the leader could
            not propose that value again.
    """
    if join.accepted is None or len(join.accepted.value) != DIGEST_BYTES:
        return join

    # If this leader has voted for the same value, caching it saves the download.
    own_vote = ctx.replica.acceptor.accepted_in(ctx.round)
    if own_vote is not None:
        ctx.broadcast.cache.put(own_vote.value)

    value = await ctx.broadcast.cache.fetch(join.accepted.value, wire.MAX_CONTROL_BYTES, [voter], SHORT_CALL_S)
    if value is None:
        raise StreamLostError(f"{voter} does not give the value that it has voted for")
    return msgspec.structs.replace(join, accepted=msgspec.structs.replace(join.accepted, value=value))


def check_accepted(replica: Replica, ballot: wire.Ballot, accepted: wire.Accepted | None) -> None:
    """Check the vote that a voter reports when it promises `ballot`. An impossible vote voids the promise.

    Raises:
        ProtocolError: The vote's ballot is impossible or later than the promise, its value cannot follow this head, or
            it lacks the endorsements that the run demands.
    """
    if accepted is None:
        return
    if accepted.ballot > ballot or not replica.voter_set.has_ballot(replica.run.id, replica.round, accepted.ballot):
        raise ProtocolError("a vote in an impossible ballot, or in a later one than its promise")
    replica.head.position.read(replica.run, accepted.value)
    check_vote_endorsements(accepted.endorsements, replica.run, replica.head.position, accepted.value, accepted.ballot)


def vote_to_propose_again(
    replica: Replica, attempt: int, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], witnesses: Set[PeerId]
) -> wire.Accepted | None:
    """Return the earlier vote whose value the leader must propose again (`VotingRule.vote_to_propose_again`)."""

    def read(encoded: bytes) -> VotedValue:
        value, roster = replica.head.position.read(replica.run, encoded)
        return VotedValue(roster.peers, _is_unwanted(replica, attempt, value))

    return replica.voter_set.rule.vote_to_propose_again(votes, present, witnesses, read)


def _is_unwanted(replica: Replica, attempt: int, value: Value) -> bool:
    """Return whether a value should be abandoned if it cannot have been decided."""
    return summing_scheme(replica.run_of(value)).abandons_undecided_value(attempt)
