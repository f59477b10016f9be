"""Gossips open proposals and invitations between members' peers, and reports them together with the absent members.

A proposal is a change to the run that still needs more signatures. Each peer keeps those that it knows on a `Board`.
"""

import asyncio
from itertools import count
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.chain.restarts import next_term
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.charter.rules import OPEN_MEMBER
from swarm.governance.awaited import NOTHING_AWAITED, AwaitedReporter, find_absent_members, with_open_matters
from swarm.governance.board import Board
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.engine import Engine
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.timing import handover

_MIN_PAUSE_S = 5.0


def open_board(engine: Engine, path: Path | None) -> Board:
    """Give a started engine a board for proposals and invitations, which is stored at `path`."""
    ctx = engine.ctx
    assert ctx is not None, "the engine has started"

    def rules_and_next_term() -> tuple[Rules, int]:
        return ctx.replica.rulebook.newest, next_term(ctx.run, ctx.voter_set.term)

    board = Board(rules_and_next_term, ctx.peer.wall_clock, path)
    engine.server.proposals = board
    return board


async def keep_sharing(engine: Engine, board: Board, state: Path | None = None) -> NoReturn:
    """Periodically exchange the board with one other peer, and report what is awaited, also in the folder `state`."""
    ctx = engine.ctx
    assert ctx is not None, "the engine has started"
    reporter = AwaitedReporter(ctx.sink, ctx.peer.wall_clock, state)
    turns = count()
    try:
        while True:
            await asyncio.sleep(max(_MIN_PAUSE_S, ctx.due.pause_s))
            if len(ctx.run.charter.members) < 2:
                continue

            await _exchange_with_one_peer(engine, ctx, board, _find_member_peers(engine) - {ctx.me}, next(turns))
            board.merge()
            await reporter.report(_find_awaited(engine, ctx, board))
    finally:
        reporter.remove_file()


def _find_member_peers(engine: Engine) -> set[PeerId]:
    """Return the members' peers that are online and can be dialled."""
    online = [entry for entry in engine.announced().values() if entry.dialable and entry.phase != "leaving"]
    return {entry.peer for entry in online if passports.decode(entry.passport).payload.member != OPEN_MEMBER}


async def _exchange_with_one_peer(
    engine: Engine, ctx: Context, board: Board, member_peers: set[PeerId], turn: int
) -> None:
    """Exchange the board with one peer, and send it the governance documents if it lacks any, or their certificate."""
    # Every other turn goes to a node from the invite (a seed). That may be a plain bootstrap node, which takes no part
    # in rounds and never starts an exchange itself.
    candidates = member_peers if turn % 2 else set(ctx.peer.seeds)
    if not candidates:
        candidates = member_peers.union(ctx.peer.seeds)

    for peer in sample_peers(sorted(candidates), 1, f"{ctx.me}/{turn}"):
        answer = await board.exchange(engine.caller, peer)
        documents = ctx.replica.rulebook.document_store
        if answer is None:
            continue
        # A new member may be waiting at that peer for the amendment that admits it. Members' peers also gather each
        # other's signed heads here, so that any one of them can give a server the log's certificate.
        can_certify = peer in member_peers or documents.certified_length > 0
        lacks_certificate = answer.certified is not None and answer.certified < len(documents.log.documents)
        if answer.documents < len(documents.held) or (lacks_certificate and can_certify):
            push = wire.PushDocuments(documents.held, documents.heads)
            await engine.caller.try_ask(peer, push, wire.Missing, wire.KIB, SHORT_CALL_S)


def _find_awaited(engine: Engine, ctx: Context, board: Board) -> events.MembersAwaited:
    """Return the event that lists the absent members, the open invitations and the open proposals."""
    awaited = NOTHING_AWAITED
    own_member = engine.passport.signed().payload.member
    if not engine.is_sampled and not handover.is_over(ctx):
        awaited = find_absent_members(board.rules, engine.announced().values(), own_member, ctx.voter_set)
    return with_open_matters(awaited, board, ctx.head.round, own_member)
