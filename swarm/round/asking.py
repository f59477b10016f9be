"""Asks other peers where they stand: after a failed attempt, and between rounds that go by the clock."""

import asyncio

from swarm.chain.electorate import few_of
from swarm.charter.admission import Reason
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import SHORT_CALL_S, Context
from swarm.round.ruling import ask_documents, read_documents
from swarm.round.spreading import is_drawn, take_record
from swarm.round.timer import grace_s, poll_s

_MOST_ASKED = 32
"""Peers that are asked after a failed attempt, others each time. Questions to all would make the next one fail."""
_MANY, _RARER = 64, 5
_REFUSED = wire.Status(-1, b"", 0, "")
"""Stands for a peer that lives, and whose answer does not help."""


async def ask_around(ctx: Context) -> None:
    """After a failed attempt, asks other peers for this round's record and their attempt."""
    announced, undialable = ctx.announced().keys(), ctx.electorate.undialable
    others = _ahead(ctx) if ctx.run.charter.is_clocked else announced
    peers = ctx.electorate.voters.union(others) - undialable - {ctx.me}
    few = few_of(sorted(peers), _MOST_ASKED, f"{ctx.me}/{ctx.round}/{ctx.open.attempt}")
    answers = await asyncio.gather(*(ask_status(ctx, peer) for peer in few))
    answered = {peer: status for peer, status in zip(few, answers, strict=True) if status is not None}
    hidden = (ctx.electorate.voters & undialable) - {ctx.me}
    ctx.open.island.learn(hidden | frozenset(few), answered.keys() | hidden & announced)


async def keep_polling(ctx: Context) -> None:
    """Asks the leader for its head, attempt and time, until cancelled. Raises StateError.

    A voter moves on from a leader that stays silent, since peers without a vote cannot.
    """
    heard_s = monotonic_s()
    while True:
        if not ctx.others.have_trainer():
            read_documents(ctx)  # no round begins that would read them
        before = ctx.round, max(1, ctx.open.attempt)
        leader = ctx.ballot(before[1]).leader
        if ctx.open.is_attempting or await _poll(ctx, leader):
            heard_s = monotonic_s()
        is_waiting = ctx.is_voter and before == (ctx.round, ctx.open.attempt) and not ctx.open.is_attempting
        if is_waiting and monotonic_s() - max(heard_s, ctx.open.began_s) > grace_s(ctx.run) + poll_s(ctx.run):
            heard_s = monotonic_s()
            ctx.call_to(ctx.open.attempt + 1)
        await asyncio.sleep(pause_s(ctx))


def pause_s(ctx: Context) -> float:
    """Seconds until this peer next asks its leader.

    A thousand peers would keep it busy. Those that do not vote and know the time only need to hear of a new leader.
    """
    is_one_of_many = len(ctx.others.seated) > _MANY and ctx.timer.is_known and not ctx.is_voter
    return poll_s(ctx.run) * (_RARER if is_one_of_many and ctx.timer.left_s else 1)


async def _poll(ctx: Context, leader: PeerId) -> bool:
    """Whether the leader is in the open round. Voters also ask each other, to stay in one attempt."""
    status = None if leader == ctx.me else await ask_status(ctx, leader)
    is_there = leader == ctx.me or (status is not None and status.head >= ctx.head.round)
    voters = sorted(ctx.electorate.leading) if ctx.is_voter or not is_there else []
    others = {*few_of(voters, 3, f"{ctx.me}/{monotonic_s()}"), *_ahead(ctx)} - {ctx.me, leader}
    await asyncio.gather(*(ask_status(ctx, peer) for peer in sorted(others)))
    return is_there


def _ahead(ctx: Context) -> list[PeerId]:
    """Two of the peers that announce a later round. The voters that this peer knows may all have been replaced."""
    found = sorted(peer for peer, entry in ctx.announced().items() if entry.round > ctx.round)
    return few_of(found, 2, f"{ctx.me}/{monotonic_s()}")


async def ask_status(ctx: Context, peer: PeerId) -> wire.Status | None:
    """Takes a peer's status, and its record of the open round. None if the peer does not answer."""
    status = _REFUSED
    try:
        try:
            status = await ctx.caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S)
            ctx.told_status(peer, status)
            if status.head >= ctx.round:
                await _ask_record(ctx, peer)
            elif ctx.run.charter.is_clocked:
                await _help_voter(ctx, peer, status)
        except ProtocolError as error:
            if str(error).endswith((Reason.REVOKED, Reason.SELF_SIGNED)):
                await ask_documents(ctx, peer)  # this peer has missed the document that shuts it out
    except StreamLostError:
        return None
    return status


async def _ask_record(ctx: Context, peer: PeerId) -> None:
    request = wire.GetRecords(ctx.round, may_refer=ctx.run.charter.is_clocked)
    expected = wire.RecordIs | wire.FetchFrom | wire.Missing
    answer = await ctx.caller.ask(peer, request, expected, wire.MAX_CONTROL_BYTES, SHORT_CALL_S)
    if isinstance(answer, wire.RecordIs):
        ctx.told_record(answer.record)
    elif isinstance(answer, wire.FetchFrom):
        ctx.in_background(take_record(ctx, peer, answer))


async def _help_voter(ctx: Context, peer: PeerId, status: wire.Status) -> None:
    """Gives a voter the record that it lacks when the round is due. It may not know that it votes, nor whom to ask."""
    if status.head < ctx.head.round and peer in ctx.electorate.peers and not ctx.timer.left_s:
        record = ctx.store.load_record(status.head + 1) if status.head >= 0 else None
        if record is not None and monotonic_s() - ctx.open.began_s > grace_s(ctx.run) and is_drawn(ctx):
            await ctx.push([peer], wire.PushRecord(record))
