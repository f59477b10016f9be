"""Polls other peers for their progress, and exchanges amendments and revocations with them.

Polling is how a peer learns of a record that it has missed, of the attempt that the others are in, and of a dead
leader. Amendments, revocations and key changes, together called *documents*, are requests until a record carries them
(`swarm.round.attempts.attempt_rules`).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from swarm.chain.voter_set import sample_peers
from swarm.charter.admission import Reason
from swarm.clock import monotonic_s
from swarm.errors import CharterError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.monitoring.halting import HALTED
from swarm.round.outcome import AttemptError
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.due import poll_interval_s, update_grace_s
from swarm.round.timing.shortages import lacks_quorum, lacks_trainers

_MAX_POLLED = 32
"""How many peers are polled after a failed attempt, in a new sample each time. Polling all of them could take so long
that the next attempt fails too."""
_LARGE_ROSTER = 64
_LARGE_ROSTER_SLOWDOWN = 5
"""With more than `_LARGE_ROSTER` peers, non-voters may poll this many times less often."""
_VOTERS_POLLED = 3
_PEERS_AHEAD_POLLED = 2
_UNUSABLE_STATUS = wire.Status(-1, b"", 0, "")
"""The status of a peer that is alive, but gave no usable answer. Its head, -1, is behind every real one."""
_ASK_LIMIT_S = 3.0
_POLLS_WHEN_IDLE = 8


async def poll_voters(ctx: Context) -> None:
    """Ask the voters for this round's record and their attempt after a failure, and note which of them are silent."""
    announced = ctx.peer.announced().keys()
    undialable = ctx.voter_set.rule.unpolled(ctx.voter_set.undialable)
    dialable = ctx.voter_set.voters.union(_peers_ahead(ctx)) - undialable - {ctx.me}
    salt = f"{ctx.me}/{ctx.round}/{ctx.open_round.attempt}"
    if not ctx.may_leave(ctx.open_round.attempt):
        salt += f"/{monotonic_s()}"  # it will poll again in the same attempt
    polled = sample_peers(sorted(dialable), _MAX_POLLED, salt)
    statuses = await asyncio.gather(*(ask_status(ctx, peer) for peer in polled))
    answered = {peer for peer, status in zip(polled, statuses, strict=True) if status is not None}

    # Undialable voters cannot be asked, so their announcements count as their answers.
    undialable_voters = (ctx.voter_set.voters & undialable) - {ctx.me}
    present = answered | (undialable_voters & announced)
    ctx.open_round.partition.note_answers(undialable_voters | frozenset(polled), present)


async def keep_polling(ctx: Context) -> None:
    """Ask the leader for its head, its attempt and the round's due time, until cancelled.

    If the leader stays silent, a voter moves on to the next attempt, which peers without a vote cannot do.

    Raises:
        StateError: The documents in the state folder cannot be read.
    """
    last_heard_s = monotonic_s()
    last_punctual_s = monotonic_s()
    while True:
        if not ctx.attendance.have_trainer():
            read_documents(ctx)  # without trainers, no round begins that would read them
        ctx.evidence_exchange.ask_halted_peers()

        polled_round = ctx.round
        polled_attempt = max(1, ctx.open_round.attempt)
        leader = ctx.ballot(polled_attempt).leader
        if ctx.open_round.is_attempting or ctx.replica.is_halted or await _poll_leader(ctx, leader):
            last_heard_s = monotonic_s()

        is_same_attempt = ctx.round == polled_round and ctx.open_round.attempt == polled_attempt
        if ctx.is_voter and is_same_attempt and not ctx.open_round.is_attempting:
            silent_s = monotonic_s() - max(last_heard_s, ctx.open_round.began_s)
            if silent_s > update_grace_s(ctx.run) + poll_interval_s(ctx.run):
                last_heard_s = monotonic_s()
                await _leave_silent_leader(ctx)

        # A faulty leader may answer polls, and never call the voters that have no update. Unless these join it anyway,
        # they cannot give up on it, and the trainers alone may be too few to move on.
        if not is_same_attempt or not _is_call_due(ctx):
            last_punctual_s = monotonic_s()
        elif monotonic_s() - last_punctual_s > ctx.ceiling_s(Phase.JOIN):
            last_punctual_s = monotonic_s()
            ctx.open_round.want_attempt()
            ctx.inbox.changed.fire()
        await asyncio.sleep(time_to_next_poll_s(ctx))


def _is_call_due(ctx: Context) -> bool:
    """Return whether an honest leader would be calling this voter now, in a round that tolerates faults."""
    if not (ctx.voter_set.faults and ctx.is_voter) or ctx.open_round.is_attempting or ctx.due.left_s > 0:
        return False
    attendance = ctx.attendance
    if not attendance.have_update() or lacks_trainers(ctx) or lacks_quorum(ctx):
        return False
    return not ctx.due.needs_training(attendance.unadmitted)


async def _leave_silent_leader(ctx: Context) -> None:
    """Move on to the next attempt, or if too few voters are known to be in this one, ask them."""
    attempt = ctx.open_round.attempt
    if ctx.may_leave(attempt):
        ctx.call_to(attempt + 1)
    else:
        await poll_voters(ctx)


async def watch_leader(ctx: Context) -> None:
    """Poll the leader often for a while, after this peer has become idle.

    The leader calls an idle peer, but only once the DHT has told it that the peer is idle.
    """
    for _ in range(_POLLS_WHEN_IDLE):
        leader = ctx.ballot(max(1, ctx.open_round.attempt)).leader
        if leader != ctx.me and not ctx.open_round.is_attempting:
            await ask_status(ctx, leader)
        await asyncio.sleep(poll_interval_s(ctx.run))


def time_to_next_poll_s(ctx: Context) -> float:
    """Return the time until this peer next polls its leader.

    A thousand peers would keep the leader busy. So in a large run, non-voters that know when the round is due poll less
    often, because they only need to hear of a new leader.
    """
    is_large_run = len(ctx.attendance.last_participants) > _LARGE_ROSTER
    if is_large_run and ctx.due.reported_left_s is not None and not ctx.is_voter and ctx.due.left_s > 0:
        return ctx.due.pause_s * _LARGE_ROSTER_SLOWDOWN
    return ctx.due.pause_s


async def _poll_leader(ctx: Context, leader: PeerId) -> bool:
    """Poll the leader and a few other peers. Return whether the leader has reached the open round."""
    is_leader_present = leader == ctx.me
    if not is_leader_present:
        status = await ask_status(ctx, leader)
        is_leader_present = status is not None and status.head >= ctx.head.round

    # Voters always poll each other, to stay in the same attempt. Other peers turn to them if the leader is missing.
    needs_news = ctx.is_voter or not is_leader_present
    voters = ctx.voter_set.rule.voters_to_poll(ctx.voter_set.eligible_leaders, needs_news=needs_news)
    sampled_voters = sample_peers(voters, _VOTERS_POLLED, f"{ctx.me}/{monotonic_s()}")
    polled = {*sampled_voters, *_peers_ahead(ctx)} - {ctx.me, leader}
    await asyncio.gather(*(ask_status(ctx, peer) for peer in sorted(polled)))
    return is_leader_present


def _peers_ahead(ctx: Context) -> list[PeerId]:
    """Return a few peers that announce a later round. The voters that this peer knows may all have been replaced."""
    ahead = sorted(peer for peer, announcement in ctx.peer.announced().items() if announcement.round > ctx.round)
    return sample_peers(ahead, _PEERS_AHEAD_POLLED, f"{ctx.me}/{monotonic_s()}")


async def ask_status(ctx: Context, peer: PeerId) -> wire.Status | None:
    """Ask a peer for its status, and exchange a record if either side lacks one.

    Return None if it does not answer, or has halted and so is of no more use to a round than a silent peer.
    """
    status = _UNUSABLE_STATUS
    try:
        try:
            status = await ctx.peer.caller.ask(
                peer, ctx.status_request(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S
            )
            ctx.receive_status(peer, status)
            if status.head >= ctx.round:
                await _ask_record(ctx, peer)
            else:
                await _push_missing_record(ctx, peer, status)
        except ProtocolError as error:
            if str(error).endswith((Reason.REVOKED, Reason.SELF_SIGNED)):
                await ask_documents(ctx, peer)  # this peer has missed the document that shuts it out
    except StreamLostError:
        return None
    return None if status.phase == HALTED else status


async def _ask_record(ctx: Context, peer: PeerId) -> None:
    """Fetch the record of the open round from a peer, or from the peers that it refers to."""
    request = wire.GetRecords(ctx.round, may_refer=True)
    expected = wire.RecordIs | wire.FetchFrom | wire.Missing
    answer = await ctx.peer.caller.ask(peer, request, expected, wire.MAX_CONTROL_BYTES, SHORT_CALL_S)
    if isinstance(answer, wire.RecordIs):
        await ctx.forks.compare_record(peer, answer.record)
        ctx.replica.receive_record(answer.record)
    elif isinstance(answer, wire.FetchFrom):
        ctx.peer.in_background(ctx.broadcast.fetch_record(peer, answer))


async def _push_missing_record(ctx: Context, peer: PeerId, status: wire.Status) -> None:
    """Send a lagging voter its next record once the round is due. It may know neither that it votes nor whom to ask."""
    is_lagging_voter = 0 <= status.head < ctx.head.round and peer in ctx.voter_set.rule.record_recipients
    if not is_lagging_voter or ctx.due.left_s > 0:
        return
    record = ctx.replica.store.load_record(status.head + 1)
    if record is None:
        return
    # `is_chosen_by_lot` picks only a few peers at random, so that the voter does not get a copy from everybody.
    if monotonic_s() - ctx.open_round.began_s > update_grace_s(ctx.run) and ctx.broadcast.is_chosen_by_lot():
        await ctx.peer.push([peer], wire.PushRecord(record))


def receive_documents(ctx: Context, documents: Sequence[bytes], heads: Sequence[wire.Sealed] = ()) -> list[bytes]:
    """Take another node's governance documents and the signed heads of its log, and return the valid new ones."""
    store = ctx.replica.rulebook.document_store
    before = (store.log, store.heads)
    new_documents = ctx.replica.rulebook.take(documents, heads)
    if new_documents or (store.log, store.heads) != before:
        _act_on_documents(ctx)
    return new_documents


def _act_on_documents(ctx: Context) -> None:
    ctx.peer.in_background(ctx.replica.rulebook.document_store.save())
    if not ctx.is_in_group:  # a group ends under the rules that it began with
        ctx.adopt_rules()
    ctx.inbox.changed.fire()


def follow_leaders_documents(ctx: Context, ballot: wire.Ballot, documents: Sequence[bytes]) -> None:
    """Take the documents that a leader has sent in answer to a join, so that this peer can join it under its rules.

    Raises:
        AttemptError: This peer must not take part in an attempt with these documents.
    """
    receive_documents(ctx, documents)
    if not ctx.replica.rulebook.has_log:
        return  # The leader has sent all that it holds, and both now guess the same from that.
    try:
        ctx.replica.attempt_rules.follow(ballot, ctx.replica.rulebook.check_choice(documents))
    except CharterError as error:
        raise AttemptError(f"the leader's documents are refused: {error}") from None


async def check_own_choice(ctx: Context) -> None:
    """Raise `AttemptError` if this leader lacks a document that its restart lists, after asking others for it."""
    try:
        ctx.replica.rulebook.check_choice(ctx.replica.attempt_documents)
    except CharterError as error:
        others = sorted({*ctx.peer.seeds, *ctx.peer.announced()} - {ctx.me})
        asked = sample_peers(others, _VOTERS_POLLED, f"{ctx.me}/{monotonic_s()}")
        await asyncio.gather(*(ask_documents(ctx, peer) for peer in asked))
        raise AttemptError(str(error)) from None


def read_documents(ctx: Context) -> None:
    """Read the documents in the state folder, and send any new ones to all other peers.

    Raises:
        StateError: They cannot be read.
    """
    new_documents = ctx.replica.rulebook.document_store.scan_folder()
    if new_documents:
        _act_on_documents(ctx)
        recipients = {*ctx.voter_set.voters, *ctx.peer.announced(), *ctx.peer.seeds} - {ctx.me}
        ctx.peer.in_background(ctx.peer.push(sorted(recipients), wire.PushDocuments(tuple(new_documents))))


async def ask_documents(ctx: Context, peer: PeerId) -> None:
    """Fetch the documents of a peer that follows other rules."""
    with suppress(StreamLostError, ProtocolError):  # the next peer that names other rules is asked again
        answer = await ctx.peer.caller.ask(
            peer, wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S
        )
        receive_documents(ctx, answer.documents, answer.heads)
