"""Answers the requests that other peers send about rounds, each on its own stream.

The node calls `serve_round` once it has checked the sender's passport. Nothing else in a request is trusted, and an
invalid one raises `ProtocolError`, which affects only its own stream.

A *join* is a peer's signed request to take part in an attempt, and a *lane* is its all-reduce stream to the owner of
some chunks. A *term* begins with each of the founders' *restarts*, which name new voters. *Documents* are amendments
and revocations.
"""

import asyncio
from collections.abc import Iterator

from swarm import events
from swarm.chain.endorsements import MAX_ENDORSEMENT_BYTES
from swarm.chain.joins import read_join
from swarm.chain.participant import Participant
from swarm.chain.voting.lies import MAX_PEERS_PER_MEMBER
from swarm.charter.passport import MAX_PASSPORT_BYTES
from swarm.clock import monotonic_s
from swarm.compat.charters import ONE_PROTOCOL, is_outdated
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.deadline_factory import deadline_rule
from swarm.reduce.reduction import Reduction
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.attempts.joining import check_accepted, fetch_voted_value
from swarm.round.checking.input_service import serve_inputs, serve_owner_statements
from swarm.round.context import Context
from swarm.round.monitoring.halting import HALTED
from swarm.round.monitoring.polling import ask_documents, receive_documents
from swarm.round.replica import MAX_ATTEMPT
from swarm.round.schemes.factory import summing_scheme
from swarm.sovereignty.permit import Denied
from swarm.storage.stored_chain import load_restarts
from swarm.vector.optimizer_settings import MAX_SETTINGS_BYTES
from swarm.vector.threads import Yielder

_ROSTER_RACE_S = 10.0
"""How long an all-reduce stream may wait for this peer to receive its roster. `Run.state_pass_s` is added, because the
gate may have to read this peer's whole update first."""
_MAX_JOIN_BYTES = MAX_PASSPORT_BYTES + 4 * wire.KIB
"""The longest join, apart from a voter's earlier vote. Rosters repeat joins, so one long join could make every roster
too long to send."""
_MAX_ATTEMPTS_AHEAD = 4
"""A leader keeps joins for attempts that it has not reached, but only for a few, so that nobody can fill its memory."""


async def serve_round(ctx: Context, stream: AuditedStream, request: wire.Request, region: str) -> None:
    """Serve one request of the round protocol from an admitted peer in `region`, until its stream ends."""
    match request:
        case wire.GetStatus():
            if (request.round, request.term) == (ctx.round, ctx.voter_set.term):
                ctx.note_claimed_attempt(stream.remote, request.attempt)
            await stream.send(ctx.status())
        case wire.JoinRound(signed_join, statements):
            if statements:
                _receive_statements(ctx, statements, stream.remote)
            refusal = await _serve_join(ctx, stream, signed_join)
            if refusal is not None:
                await stream.send(refusal)
        case wire.OpenReduce(round_number, ballot):
            reduction = await _await_reduction(ctx, round_number, ballot)
            if reduction is None:
                _report_stray_lane(ctx, stream.remote, round_number, ballot)
            else:
                await reduction.serve(stream)
        case wire.GetReduced(round_number, ballot, chunks):
            await _send_reduced(ctx, stream, round_number, ballot, chunks)
        case wire.GetResults():
            await _send_results(ctx, stream, request, region)
        case wire.GetInputs():
            await serve_inputs(ctx, stream, request)
        case wire.GetOwnerStatements():
            await serve_owner_statements(ctx, stream, request)
        case wire.Accuse(statement):
            await ctx.verifier.convictions.judge(stream.remote, statement)
        case wire.GetEvidence():
            await ctx.evidence_exchange.serve(stream, region)
        case wire.PushRestarts(documents):
            ctx.replica.receive_restarts(documents)
        case wire.GetRestarts():
            # Pending restarts come first, because a founder must know of them to sign a later one.
            await stream.send(wire.RestartsAre(ctx.inbox.restarts or load_restarts(ctx.replica.store)))
        case wire.PushDocuments(documents, heads):
            receive_documents(ctx, documents, heads)
        case wire.CallToAttempt():
            _receive_call(ctx, request, stream.remote)
        case wire.CastQuality() | wire.NoQuality():
            ctx.quality.receive_vote(stream.remote, request)
        case wire.PushRecord(record):
            await ctx.forks.compare_record(stream.remote, record)
            ctx.replica.receive_record(record)
        case wire.FetchFrom():
            if request.round > ctx.round:
                ctx.replica.note_claimed_head(stream.remote, request.round)
            elif stream.remote in ctx.voter_set.peers:  # strangers must not make this peer dial others
                await ctx.broadcast.fetch_record(stream.remote, request)
        case wire.GetPassed():
            await ctx.broadcast.serve_frame(stream, request)
        case wire.GetRecords():
            await _send_last_record(ctx, stream)
        case _:
            raise ProtocolError(f"{type(request).__name__} is not for a peer")


def _receive_statements(ctx: Context, statements: tuple[wire.Sealed, ...], sender: PeerId) -> None:
    """Take note of the owners' statements that a joining peer has refused or disputes."""
    known_peers = ctx.peer.announced().keys() | dict(ctx.voter_set.origin.service).keys()
    summing_scheme(ctx.run).receive_statements(ctx.means.suspects, statements, sender, known_peers)
    is_voter = sender in ctx.voter_set.peers
    is_other_checker = not ctx.voter_set.faults and ctx.verifier.convictions.has_checked(sender)
    if ctx.run.verifies_means and (is_voter or is_other_checker):
        # All checkers without a vote complain as one member, which has no name.
        member = dict(ctx.voter_set.members).get(sender, sender) if is_voter else ""
        about_others = [signed for signed in statements if signed.author != ctx.me]
        ctx.means.suspects.note_complaints(member, about_others[-max(1, ctx.voter_set.faults) :])


def _receive_call(ctx: Context, call: wire.CallToAttempt, caller: PeerId) -> None:
    """Follow a leader's call to its attempt, unless the call is for another round or term."""
    ballot = call.ballot
    if call.round != ctx.round or ballot.term != ctx.voter_set.term:
        return
    _check_ballot(ctx, ballot)
    if caller != ballot.leader:
        raise ProtocolError("a call to an attempt by another peer than its leader")

    ctx.note_claimed_attempt(caller, ballot.attempt)
    if ctx.open_round.attempt <= ballot.attempt <= ctx.latest_attempt:
        if call.awaits_steps and ctx.peer.makes_steps:
            ctx.open_round.clear_want()  # the leader lets this trainer finish its steps first
        else:
            ctx.open_round.want_attempt()
        ctx.inbox.changed.fire()


async def _serve_join(ctx: Context, stream: AuditedStream, signed_join: wire.Sealed) -> wire.Frame | None:
    """Accept a join to an attempt that this peer leads, and serve the follower until either side leaves.

    If the join is not accepted, return the answer that tells its author why.
    """
    join, participant = read_join(signed_join, ctx.replica.rulebook.upcoming.of_round(ctx.round))
    if signed_join.author != stream.remote:
        raise ProtocolError("a join that belongs to another peer")
    if ctx.replica.is_halted:
        return wire.Refusal(HALTED, "it has halted, because it has evidence that the run has gone wrong")
    if is_outdated(ctx.run.charter, join.release):
        return wire.Refusal("upgrade", f"this run continues with Tapestry {ONE_PROTOCOL}: upgrade this machine")
    if join.round == ctx.round and stream.remote in ctx.voter_set.voters:
        join = await fetch_voted_value(ctx, join, stream.remote)

    answer = _answer_if_out_of_step(ctx, join, stream.remote)
    if answer is not None:
        return answer
    if join.rules != ctx.replica.attempt_rules.offered.rules_id:
        # The sender may have requests that this peer lacks. Otherwise it has to take this peer's choice.
        await ask_documents(ctx, stream.remote)
        if join.rules != ctx.replica.attempt_rules.offered.rules_id:
            return ctx.documents_for_followers()
    read_join(signed_join, ctx.replica.attempt_rules.offered.run.of_round(ctx.round))  # The roster must admit it too.

    _check_ballot(ctx, join.ballot)
    if join.ballot.leader != ctx.me:
        raise ProtocolError("a join for another leader")
    if join.ballot.attempt < ctx.open_round.attempt:
        return wire.Refusal("late", f"this peer is in attempt {ctx.open_round.attempt} already")

    is_voter = stream.remote in ctx.voter_set.voters
    _check_join_size(signed_join, join, is_voter=is_voter)
    if is_voter:
        # The leader may have to propose the reported vote again, so an impossible one voids the promise.
        check_accepted(ctx.replica, join.ballot, join.accepted)
    elif not ctx.followers.has_room(join, stream.remote, ctx.voter_set.peers):
        return wire.Refusal("full", f"a round has at most {wire.MAX_PEERS} peers")
    elif not _has_room_in_member(ctx, join.ballot, participant):
        return wire.Refusal("full", f"a member has at most {MAX_PEERS_PER_MEMBER} peers in a run that tolerates faults")

    if stream.remote in ctx.voter_set.peers:
        ctx.note_claimed_attempt(stream.remote, join.ballot.attempt)
    is_far_ahead = join.ballot.attempt > ctx.latest_attempt + _MAX_ATTEMPTS_AHEAD
    if is_far_ahead and not ctx.voter_set.rule.believes({stream.remote}):
        return wire.Refusal("early", f"this peer is still in attempt {ctx.latest_attempt}")
    stream.send_timeout_s = deadline_rule(ctx.run).send_timeout_s
    await _serve_follower(ctx, FollowerConnection(stream, signed_join, join, participant))
    return None


def _has_room_in_member(ctx: Context, ballot: wire.Ballot, newcomer: Participant) -> bool:
    """Return whether a non-voter fits into the roster while places are reserved for all voters of its member."""

    def peers_of_member() -> Iterator[PeerId]:  # It is lazy, because most rules need no pass over all followers.
        yield newcomer.peer
        followers = ctx.followers.connected(ctx.round, ballot)
        yield from (follower.peer for follower in followers if follower.participant.member == newcomer.member)
        yield from (peer for peer, member in ctx.voter_set.members if member == newcomer.member)

    return ctx.voter_set.rule.has_room_for(newcomer.member, peers_of_member())


def _check_join_size(signed_join: wire.Sealed, join: wire.Join, *, is_voter: bool) -> None:
    """Check a join's length, allowing extra for a voter's earlier vote, spot checks' verdicts and an optimizer."""
    vote_bytes = len(join.accepted.value) if is_voter and join.accepted else 0
    if not is_voter and join.accepted is not None and join.accepted.endorsements:
        raise ProtocolError("a join with endorsements, from a peer that does not vote")
    if join.accepted is not None:
        vote_bytes += 2 * MAX_ENDORSEMENT_BYTES * len(join.accepted.endorsements)  # with their authors and signatures
    verdict_bytes = len(join.verdicts or b"")
    optimizer_bytes = 0 if join.optimizer is None else MAX_SETTINGS_BYTES
    if len(signed_join.payload) > _MAX_JOIN_BYTES + vote_bytes + verdict_bytes + optimizer_bytes:
        raise ProtocolError(f"a join of more than {_MAX_JOIN_BYTES} bytes, beside a voter's earlier vote")


def _answer_if_out_of_step(ctx: Context, join: wire.Join, sender: PeerId) -> wire.Frame | None:
    """Return the answer to a join for another term, round or base, or None if the join is for the open round."""
    if join.ballot.term < ctx.voter_set.term:
        return wire.RestartsAre(load_restarts(ctx.replica.store))
    if join.ballot.term > ctx.voter_set.term:
        return wire.Refusal("term", "an earlier term here")

    # Only a peer that lacks just the last record receives it. One that is further behind is told to catch up, because
    # one record per round would keep it behind for ever.
    if join.round == ctx.head.round:
        record = ctx.broadcast.last_record_for(sender)
        if record is not None:
            return record
    if join.round <= ctx.head.round:
        return wire.Refusal("ahead", f"round {join.round} is over")
    if join.round > ctx.round:
        ctx.replica.note_claimed_head(sender, join.round - 1)
        return wire.Refusal("behind", f"this peer is still at round {ctx.round}")

    if join.base_digest != ctx.head.state_digest:
        return wire.Refusal("other_base", "this peer has a different base")
    return None


async def _serve_follower(ctx: Context, follower: FollowerConnection) -> None:
    if not ctx.followers.add(follower, monotonic_s()):
        _report_lost_follower(ctx, follower, "it joined again, so its older stream is closed")
    await follower.attend(ctx.followers.changed, ctx.run.min_heartbeat_s)
    if not follower.is_dismissed:
        _report_lost_follower(ctx, follower, "it closed its stream to this leader")


def _report_lost_follower(ctx: Context, follower: FollowerConnection, reason: str) -> None:
    ctx.sink(events.PeerLost(round=follower.join.round, peer=follower.peer, role="guest", reason=reason))


def _check_ballot(ctx: Context, ballot: wire.Ballot) -> None:
    """Check that an attempt at the open round has this ballot, so that no peer can lead out of turn."""
    if ballot.attempt > MAX_ATTEMPT or not ctx.voter_set.has_ballot(ctx.run.id, ctx.round, ballot):
        raise ProtocolError(f"a ballot that no attempt of round {ctx.round} has")


async def _await_reduction(ctx: Context, round_number: int, ballot: wire.Ballot) -> Reduction | None:
    """Return this peer's reduction for an attempt, or None if it has moved past it or does not get there in time.

    The sender may have received the roster before this peer, so a reduction that is not open yet is waited for.
    """
    if round_number > ctx.round + 1:
        raise ProtocolError("a lane for a round that is not near")

    wanted = (round_number, ballot)
    until_s = monotonic_s() + _ROSTER_RACE_S + ctx.run.state_pass_s
    while monotonic_s() < until_s:
        reduction = ctx.aggregator.reduction
        if reduction is not None:
            current = (reduction.roster.round, reduction.roster.ballot)
            if current == wanted:
                return reduction
            if current > wanted:
                return None
        await ctx.inbox.changed.wait_within(until_s - monotonic_s())
    return None


def _report_stray_lane(ctx: Context, peer: PeerId, round_number: int, ballot: wire.Ballot) -> None:
    """Report an all-reduce stream for which this peer has no reduction.

    A participant may honestly come late, or come to an attempt that the others have abandoned.

    Raises:
        ProtocolError: The attempt is committed and the peer was not in its roster, so it had no reason to come.
    """
    decided = ctx.replica.archive.committed(round_number)
    if decided is None or decided.roster.ballot != ballot:
        reason = f"its lane was for attempt {ballot.attempt}, which is not at its all-reduce here"
        ctx.sink(events.PeerLost(round=round_number, peer=peer, role="sender", reason=reason))
    elif peer not in decided.roster.index:
        raise ProtocolError("a lane for a past round that its peer took no part in")


async def _send_last_record(ctx: Context, stream: AuditedStream) -> None:
    answer = ctx.broadcast.last_record_for(stream.remote)
    if answer is None:
        await stream.send(wire.Missing())
    elif isinstance(answer, wire.Committed):
        await stream.send(wire.RecordIs(answer.record))
    else:
        await stream.send(answer)


async def _send_reduced(
    ctx: Context, stream: AuditedStream, round_number: int, ballot: wire.Ballot, chunks: tuple[int, ...]
) -> None:
    """Send those of the requested results that this peer's reduction of the attempt has."""
    reduction = ctx.aggregator.reduction
    if reduction is None or reduction.roster.round != round_number or reduction.roster.ballot != ballot:
        return

    # Stop after the last result that is here, and let the end of the stream say that the rest is missing. A message for
    # each missing chunk would put thousands of lines into the ledger.
    end = max((position for position, chunk in enumerate(chunks, 1) if chunk in reduction.results), default=0)
    yielder = Yielder()
    for chunk in chunks[:end]:
        await yielder.after(ctx.run.grid.chunk_elements)
        if chunk in reduction.results:
            await reduction.send_result(stream, reduction.results[chunk])
        else:
            await stream.send(wire.Missing())


async def _send_results(ctx: Context, stream: AuditedStream, request: wire.GetResults, region: str) -> None:
    """Send results of a committed value, or of a value that this peer has saved in the open round."""
    value, roster = ctx.value_with(request.round, request.value_digest) or (None, None)
    for chunk in request.chunks:
        if not 0 <= chunk < ctx.run.of_round(request.round).grid.chunks:
            raise ProtocolError(f"there is no chunk {chunk}")
        data = None
        if value is not None and not value.is_empty:
            data = ctx.replica.archive.result(value, request.value_digest, chunk)
        if value is None or roster is None or data is None:
            await stream.send(wire.Missing())
            continue

        # A mean of too few members must stay in its region, so the gate judges every chunk for this recipient.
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
