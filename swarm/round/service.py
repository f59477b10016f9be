"""Answers other peers' requests about rounds, each on its own stream. A bad request only raises ProtocolError."""

import asyncio

from swarm import events
from swarm.chain.roster import read_join
from swarm.charter.passport import MAX_PASSPORT_BYTES
from swarm.clock import monotonic_s
from swarm.compat.charters import ONE_PROTOCOL, is_outdated
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.reduction import Reduction
from swarm.round.context import Context
from swarm.round.followers import FollowerConnection
from swarm.round.joining import check_accepted, fetch_voted_value
from swarm.round.polling import ask_documents, receive_documents
from swarm.round.replica import MAX_ATTEMPT
from swarm.sovereignty.permit import Denied
from swarm.storage.stored_chain import load_restarts
from swarm.vector.turns import Yielder

_ROSTER_RACE_S = 10.0
"""How long a lane may wait until this peer knows the lane's roster. The time of a pass over the state is added, since
the gate may judge this peer's update first."""
_MAX_JOIN_BYTES = MAX_PASSPORT_BYTES + 4 * wire.KIB
"""Without a voter's earlier vote. Rosters repeat joins, so one long join could make every roster too long to send."""


async def serve_round(ctx: Context, stream: AuditedStream, request: wire.Request, region: str) -> None:
    """Serves one request of the round protocol from an admitted peer of `region`, until its stream ends."""
    match request:
        case wire.GetStatus():
            await stream.send(ctx.status())
        case wire.JoinRound(sealed, refused):
            if refused:
                known = ctx.peer.announced().keys() | dict(ctx.voter_set.origin.service).keys()
                ctx.means.suspects.hear(refused, known)
                if ctx.run.checks_means:
                    ctx.means.suspects.count_disputes(refused, stream.remote, known)
            if (answer := await _participant(ctx, stream, sealed)) is not None:
                await stream.send(answer)
        case wire.OpenReduce(round_number, ballot):
            reduction = await _reduction_of(ctx, round_number, ballot)
            if reduction is None:
                _turn_away(ctx, stream.remote, round_number, ballot)
            else:
                await reduction.serve(stream)
        case wire.GetReduced(round_number, ballot, chunks):
            await _give_reduced(ctx, stream, round_number, ballot, chunks)
        case wire.GetResults():
            await _give_results(ctx, stream, request, region)
        case wire.PushRestarts(documents):
            ctx.replica.receive_restarts(documents)
        case wire.GetRestarts():
            # A founder must learn of a restart that this peer still waits for, to sign a later one.
            await stream.send(wire.RestartsAre(ctx.inbox.restarts or load_restarts(ctx.replica.store)))
        case wire.PushDocuments(documents):
            receive_documents(ctx, documents)
        case wire.CallToAttempt():
            _take_call(ctx, request, stream.remote)
        case wire.CastQuality() | wire.NoQuality():
            ctx.quality.receive_vote(stream.remote, request)
        case wire.PushRecord(record):
            ctx.replica.receive_record(record)
        case wire.FetchFrom():
            if request.round > ctx.round:
                ctx.inbox.note_peer_ahead(request.round)
            elif stream.remote in ctx.voter_set.peers:  # strangers must not send this peer to dial others
                await ctx.broadcast.take_record(stream.remote, request)
        case wire.GetPassed():
            await ctx.broadcast.give(stream, request)
        case wire.GetRecords():
            answer = ctx.broadcast.last_record_for(stream.remote) or wire.Missing()
            await stream.send(wire.RecordIs(answer.record) if isinstance(answer, wire.Committed) else answer)
        case _:
            raise ProtocolError(f"{type(request).__name__} is not for a peer")


def _take_call(ctx: Context, call: wire.CallToAttempt, caller: PeerId) -> None:
    ballot = call.ballot
    if (call.round, ballot.term) != (ctx.round, ctx.voter_set.term) or caller in ctx.attendance.outdated():
        return
    _check_ballot(ctx, ballot)
    if caller != ballot.leader:
        raise ProtocolError("a call to an attempt by another peer than its leader")
    ctx.call_to(ballot.attempt)
    if ballot.attempt >= ctx.open_round.attempt:
        if call.awaits_steps and ctx.peer.makes_steps:
            ctx.open_round.wanted_s = None
        else:
            ctx.open_round.want()
        ctx.inbox.changed.fire()


async def _participant(ctx: Context, stream: AuditedStream, sealed: wire.Sealed) -> wire.Frame | None:
    """Takes a join to an attempt that this peer leads, and holds the stream until either side leaves.

    Returns the answer for a peer that gets no seat.
    """
    join, participant = read_join(sealed, ctx.run)
    if sealed.author != stream.remote:
        raise ProtocolError("a join that belongs to another peer")
    if is_outdated(ctx.run.charter, join.release):
        return wire.Refusal("upgrade", f"this run goes on with Tapestry {ONE_PROTOCOL}: upgrade this machine")
    if join.round == ctx.round and stream.remote in ctx.voter_set.voters:
        join = await fetch_voted_value(ctx, join, stream.remote)
    if join.ballot.term < ctx.voter_set.term:
        return wire.RestartsAre(load_restarts(ctx.replica.store))
    if join.ballot.term > ctx.voter_set.term:
        return wire.Refusal("term", "an earlier term here")
    if join.round <= ctx.head.round:
        # A peer that is more than one record behind is told to catch up: a record per round would keep it behind.
        record = ctx.broadcast.last_record_for(stream.remote) if join.round == ctx.head.round else None
        return record or wire.Refusal("ahead", f"round {join.round} is over")
    if join.round > ctx.round:
        ctx.inbox.note_peer_ahead(join.round - 1)
        return wire.Refusal("behind", f"this peer is still at round {ctx.round}")
    if join.base_digest != ctx.head.state_digest:
        return wire.Refusal("other_base", "this peer stands on another base")
    if join.rules != ctx.run.rules.in_force:
        await ask_documents(ctx, stream.remote)
        if join.rules != ctx.run.rules.in_force:
            return wire.DocumentsAre(ctx.replica.rulebook.document_store.held)
    _check_ballot(ctx, join.ballot)
    if join.ballot.leader != ctx.me:
        raise ProtocolError("a join for another leader")
    if join.ballot.attempt < ctx.open_round.attempt:
        return wire.Refusal("late", f"this peer is in attempt {ctx.open_round.attempt} already")
    is_voter = stream.remote in ctx.voter_set.voters
    vote_bytes = len(join.accepted.value) if is_voter and join.accepted else 0
    if len(sealed.payload) > _MAX_JOIN_BYTES + vote_bytes + len(join.verdicts or b""):
        raise ProtocolError(f"a join of more than {_MAX_JOIN_BYTES} bytes, beside a voter's earlier vote")
    if is_voter:
        check_accepted(ctx.replica, join.ballot, join.accepted)
    elif not ctx.followers.has_room(join, stream.remote, ctx.voter_set.peers):
        return wire.Refusal("full", f"a round has at most {wire.MAX_PEERS} peers")
    if stream.remote in ctx.voter_set.peers:
        ctx.call_to(join.ballot.attempt)
    if ctx.run.charter.deadlines.are_scaled:
        stream.patience_s = None  # a busy voter may read nothing for minutes; lead.py watches it
    guest = FollowerConnection(stream, sealed, join, participant)
    if not ctx.followers.add(guest, monotonic_s()):
        _report_guest(ctx, guest, "it joined again, so its older stream is closed")
    await guest.attend(ctx.followers.changed, ctx.run.beat_s)
    if not guest.is_dismissed:
        _report_guest(ctx, guest, "it left this leader's table")
    return None


def _report_guest(ctx: Context, guest: FollowerConnection, reason: str) -> None:
    ctx.sink(events.PeerLost(round=guest.join.round, peer=guest.peer, role="guest", reason=reason))


def _check_ballot(ctx: Context, ballot: wire.Ballot) -> None:
    """Raises ProtocolError for a ballot that no attempt of the open round has, such as one with another leader."""
    if ballot.attempt > MAX_ATTEMPT or not ctx.voter_set.has_ballot(ctx.run.id, ctx.round, ballot):
        raise ProtocolError(f"a ballot that no attempt of round {ctx.round} has")


async def _reduction_of(ctx: Context, round_number: int, ballot: wire.Ballot) -> Reduction | None:
    """The reduction that a lane is for. Waits while this peer has yet to learn of its roster; None if it never does."""
    if round_number > ctx.round + 1:
        raise ProtocolError("a lane for a round that is not near")
    until_s = monotonic_s() + _ROSTER_RACE_S + ctx.run.pass_s
    while monotonic_s() < until_s:
        reduction = ctx.aggregator.reduction
        if reduction is not None:
            here = (reduction.roster.round, reduction.roster.ballot)
            if here == (round_number, ballot):
                return reduction
            if here > (round_number, ballot):
                return None
        await ctx.inbox.changed.wait_within(until_s - monotonic_s())
    return None


def _turn_away(ctx: Context, peer: PeerId, round_number: int, ballot: wire.Ballot) -> None:
    """Reports a lane to a reduction that is not here.

    A peer of the roster may come late, or to an attempt that others have given up. Any other peer had no reason to
    come: that raises ProtocolError.
    """
    kept = ctx.replica.archive.committed(round_number)
    if kept is None or kept.roster.ballot != ballot:
        reason = f"its lane was for attempt {ballot.attempt}, which is not at its all-reduce here"
        ctx.sink(events.PeerLost(round=round_number, peer=peer, role="sender", reason=reason))
    elif peer not in kept.roster.index:
        raise ProtocolError("a lane for a past round that its peer took no part in")


async def _give_reduced(
    ctx: Context, stream: AuditedStream, round_number: int, ballot: wire.Ballot, chunks: tuple[int, ...]
) -> None:
    reduction = ctx.aggregator.reduction
    if reduction is None or (reduction.roster.round, reduction.roster.ballot) != (round_number, ballot):
        return
    # The end of the stream says that the rest is missing. A frame for each would put thousands of lines in the ledger.
    others, count = Yielder(), max((n for n, chunk in enumerate(chunks, 1) if chunk in reduction.results), default=0)
    for chunk in chunks[:count]:
        await others.after(ctx.run.grid.chunk_elements)
        if chunk in reduction.results:
            await reduction.send_result(stream, reduction.results[chunk])
        else:
            await stream.send(wire.Missing())


async def _give_results(ctx: Context, stream: AuditedStream, request: wire.GetResults, region: str) -> None:
    """Sends results of a committed value, or of the value that this peer has voted for in the open round."""
    found = ctx.value_with(request.round, request.value_digest)
    for chunk in request.chunks:
        if not 0 <= chunk < ctx.run.of_round(request.round).grid.chunks:
            raise ProtocolError(f"there is no chunk {chunk}")
        data = None
        if found is not None and not found[0].is_empty:
            data = ctx.replica.archive.result(found[0], request.value_digest, chunk)
        if found is None or data is None:
            await stream.send(wire.Missing())
            continue
        value, roster = found
        contributors = value.contributors[chunk]
        permit = ctx.peer.gate.check_aggregate(
            members=roster.members_in(contributors),
            recipient=stream.remote,
            recipient_region=region,
            round_number=request.round,
        )
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
            return
        await stream.send(wire.ChunkResult(chunk, contributors, memoryview(data)), permit)
        await asyncio.sleep(0)
