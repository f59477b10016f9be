"""Passes open proposals on between members' peers, and reports them and the absent members to this peer's screen."""

import asyncio
from itertools import count
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.chain.restarts import next_term
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.charter.holdings import newest_of
from swarm.charter.rules import OPEN_MEMBER, SECURE_MEMBERS
from swarm.governance import wording
from swarm.governance.board import Board
from swarm.net import wire
from swarm.node.engine import Engine
from swarm.round.local_peer import SHORT_CALL_S

_MIN_PAUSE_S = 5.0
_NOTHING = events.MembersAwaited(absent=(), invited=(), proposals=(), pauses=False)


def open_board(engine: Engine, path: Path | None) -> Board:
    """Lets a started engine keep proposals and invitations."""
    ctx = engine.ctx
    assert ctx is not None, "it has started"

    def now() -> tuple[Rules, int]:
        return newest_of(ctx.head.rules, ctx.replica.rulebook.document_store.held), next_term(
            ctx.run, ctx.voter_set.term
        )

    board = engine.server.proposals = Board(now, ctx.peer.wall_clock, path)
    return board


async def keep_sharing(engine: Engine, board: Board) -> NoReturn:
    """Asks a node of the invite and any other peer in turns, since a plain bootstrap node cannot call anybody."""
    ctx, said, turns = engine.ctx, _NOTHING, count()
    assert ctx is not None, "it has started"
    while True:
        await asyncio.sleep(max(_MIN_PAUSE_S, ctx.due.pause_s))
        if len(ctx.run.charter.members) < 2:
            continue
        turn = next(turns)
        present = {peer: entry for peer, entry in engine.announced().items() if entry.phase != "leaving"}
        members = {peer: passports.decode(entry.passport).payload.member for peer, entry in present.items()}
        others = {peer for peer, entry in present.items() if entry.dialable and members[peer] != OPEN_MEMBER} - {ctx.me}
        asked = (others if turn % 2 else set(ctx.peer.seeds)) or others.union(ctx.peer.seeds)
        for peer in sample_peers(sorted(asked - ctx.attendance.outdated()), 1, f"{ctx.me}/{turn}"):
            answer, held = await board.exchange(engine.caller, peer), ctx.replica.rulebook.document_store.held
            if answer is not None and answer.documents < len(held):  # a new member waits there for its amendment
                await engine.caller.try_ask(peer, wire.PushDocuments(held), wire.Missing, wire.KIB, SHORT_CALL_S)
        board.take()
        rules = board.now()[0]
        here, voters = {*members.values(), engine.passport.signed().payload.member}, rules.voters
        absent = [each.name for each in rules.charter.members if each.key in voters and each.name not in here]
        news = events.MembersAwaited(
            absent=() if engine.is_sampled else tuple(absent),
            invited=tuple(wording.open_invitations(board)),
            proposals=tuple(wording.open_proposal(each, rules) for each in board.proposals(ctx.head.round)),
            pauses=ctx.run.secure is not None and len(here) < SECURE_MEMBERS,
        )
        if news != said:
            ctx.sink(said := news)
