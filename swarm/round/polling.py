"""Asks other peers where they stand, and exchanges amendments and revocations with them.

Such documents count from the next roster on: a group that has its roster ends under the rules that it began with. An
attempt that is still forming begins again under the new rules.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.admission import Reason
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import Context
from swarm.round.due import grace_s, poll_s
from swarm.round.local_peer import SHORT_CALL_S
from swarm.telemetry import warnings

_MAX_ASKED = 32
"""Peers that are asked after a failed attempt, others each time. Questions to all would make the next one fail."""
_MANY, _RARER = 64, 5
_REFUSED = wire.Status(-1, b"", 0, "")
"""Stands for a peer that lives, and whose answer does not help."""
_ASK_LIMIT_S = 3.0
_WATCHES = 8


async def poll_voters(ctx: Context) -> None:
    """After a failed attempt, asks other peers for this round's record and their attempt."""
    announced, undialable = ctx.peer.announced().keys(), ctx.voter_set.undialable
    peers = ctx.voter_set.voters.union(_ahead(ctx)) - undialable - {ctx.me}
    few = sample_peers(sorted(peers), _MAX_ASKED, f"{ctx.me}/{ctx.round}/{ctx.open_round.attempt}")
    answers = await asyncio.gather(*(ask_status(ctx, peer) for peer in few))
    answered = {peer: status for peer, status in zip(few, answers, strict=True) if status is not None}
    hidden = (ctx.voter_set.voters & undialable) - {ctx.me}
    ctx.open_round.partition.learn(
        hidden | frozenset(few), (answered.keys() | hidden & announced) - ctx.attendance.outdated()
    )


async def keep_polling(ctx: Context) -> None:
    """Asks the leader for its head, attempt and time, until cancelled. Raises StateError.

    A voter moves on from a leader that stays silent, since peers without a vote cannot.
    """
    heard_s, outdated = monotonic_s(), frozenset[PeerId]()
    while True:
        if (found := ctx.attendance.outdated()) != outdated and (outdated := found):
            ctx.sink(events.Note(text=warnings.not_upgraded(sorted(outdated)), is_warning=True))
        if not ctx.attendance.have_trainer():
            read_documents(ctx)  # no round begins that would read them
        before = ctx.round, max(1, ctx.open_round.attempt)
        leader = ctx.ballot(before[1]).leader
        if ctx.open_round.is_attempting or await _poll(ctx, leader):
            heard_s = monotonic_s()
        is_waiting = ctx.is_voter and before == (ctx.round, ctx.open_round.attempt) and not ctx.open_round.is_attempting
        if is_waiting and monotonic_s() - max(heard_s, ctx.open_round.began_s) > grace_s(ctx.run) + poll_s(ctx.run):
            heard_s = monotonic_s()
            ctx.call_to(ctx.open_round.attempt + 1)
        await asyncio.sleep(pause_s(ctx))


async def watch_leader(ctx: Context) -> None:
    """Asks the leader often for a while. It calls a peer that has just become idle only once the DHT has told it."""
    for _ in range(_WATCHES):
        if (leader := ctx.ballot(max(1, ctx.open_round.attempt)).leader) != ctx.me and not ctx.open_round.is_attempting:
            await ask_status(ctx, leader)
        await asyncio.sleep(poll_s(ctx.run))


def pause_s(ctx: Context) -> float:
    """Seconds until this peer next asks its leader.

    A thousand peers would keep it busy. Those that do not vote and know the time only need to hear of a new leader.
    """
    is_one_of_many = len(ctx.attendance.last_participants) > _MANY and ctx.due.stated_s is not None and not ctx.is_voter
    return ctx.due.pause_s * (_RARER if is_one_of_many and ctx.due.left_s else 1)


async def _poll(ctx: Context, leader: PeerId) -> bool:
    """Whether the leader is in the open round. Voters also ask each other, to stay in one attempt."""
    status = None if leader == ctx.me or leader in ctx.attendance.outdated() else await ask_status(ctx, leader)
    is_there = leader == ctx.me or (status is not None and status.head >= ctx.head.round)
    voters = sorted(ctx.voter_set.eligible_leaders) if ctx.is_voter or not is_there else []
    others = {*sample_peers(voters, 3, f"{ctx.me}/{monotonic_s()}"), *_ahead(ctx)} - {ctx.me, leader}
    await asyncio.gather(*(ask_status(ctx, peer) for peer in sorted(others)))
    return is_there


def _ahead(ctx: Context) -> list[PeerId]:
    """Two of the peers that announce a later round. The voters that this peer knows may all have been replaced."""
    found = sorted(peer for peer, entry in ctx.peer.announced().items() if entry.round > ctx.round)
    return sample_peers(found, 2, f"{ctx.me}/{monotonic_s()}")


async def ask_status(ctx: Context, peer: PeerId) -> wire.Status | None:
    """Takes a peer's status, and its record of the open round. None if the peer does not answer."""
    status = _REFUSED
    try:
        try:
            status = await ctx.peer.caller.ask(
                peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S
            )
            ctx.receive_status(peer, status)
            if status.head >= ctx.round:
                await _ask_record(ctx, peer)
            else:
                await _help_voter(ctx, peer, status)
        except ProtocolError as error:
            if str(error).endswith((Reason.REVOKED, Reason.SELF_SIGNED)):
                await ask_documents(ctx, peer)  # this peer has missed the document that shuts it out
    except StreamLostError:
        return None
    return status


async def _ask_record(ctx: Context, peer: PeerId) -> None:
    # Early releases refuse a request with this field.
    request = wire.GetRecords(ctx.round, may_refer=peer not in ctx.attendance.outdated())
    expected = wire.RecordIs | wire.FetchFrom | wire.Missing
    answer = await ctx.peer.caller.ask(peer, request, expected, wire.MAX_CONTROL_BYTES, SHORT_CALL_S)
    if isinstance(answer, wire.RecordIs):
        ctx.replica.receive_record(answer.record)
    elif isinstance(answer, wire.FetchFrom):
        ctx.peer.in_background(ctx.broadcast.take_record(peer, answer))


async def _help_voter(ctx: Context, peer: PeerId, status: wire.Status) -> None:
    """Gives a voter the record that it lacks when the round is due. It may not know that it votes, nor whom to ask."""
    if status.head < ctx.head.round and peer in ctx.voter_set.peers and not ctx.due.left_s:
        record = ctx.replica.store.load_record(status.head + 1) if status.head >= 0 else None
        if (
            record is not None
            and monotonic_s() - ctx.open_round.began_s > grace_s(ctx.run)
            and ctx.broadcast.is_drawn()
        ):
            await ctx.peer.push([peer], wire.PushRecord(record))


def receive_documents(ctx: Context, documents: Sequence[bytes]) -> list[bytes]:
    """Takes amendments and revocations from another peer; returns those that are valid and new."""
    taken = ctx.replica.rulebook.document_store.take(ctx.head.rules, documents)
    if taken:
        ctx.peer.in_background(ctx.replica.rulebook.document_store.save(taken))
        if not ctx.is_in_group:
            ctx.adopt_rules()
        ctx.inbox.changed.fire()
    return taken


def read_documents(ctx: Context) -> None:
    """Takes the documents from the state folder, and sends new ones to all other peers. Raises StateError."""
    taken = receive_documents(ctx, ctx.replica.store.load_documents())
    if taken:
        others = {*ctx.voter_set.voters, *ctx.peer.announced(), *ctx.peer.seeds} - {ctx.me}
        ctx.peer.in_background(ctx.peer.push(sorted(others), wire.PushDocuments(tuple(taken))))


async def ask_documents(ctx: Context, peer: PeerId) -> None:
    """Gets the documents of a peer that follows other rules."""
    with suppress(StreamLostError, ProtocolError):  # the next peer that names other rules is asked again
        answer = await ctx.peer.caller.ask(
            peer, wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S
        )
        receive_documents(ctx, answer.documents)
