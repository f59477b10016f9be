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
from swarm.charter.holdings import newest_of
from swarm.charter.rules import OPEN_MEMBER, SECURE_MEMBERS
from swarm.governance import wording
from swarm.governance.board import Board
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.engine import Engine
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S

_MIN_PAUSE_S = 5.0
_NOTHING_AWAITED = events.MembersAwaited(absent=(), invited=(), proposals=(), pauses=False)


def open_board(engine: Engine, path: Path | None) -> Board:
    """Give a started engine a board for proposals and invitations, which is stored at `path`."""
    ctx = engine.ctx
    assert ctx is not None, "the engine has started"

    def rules_and_next_term() -> tuple[Rules, int]:
        rules = newest_of(ctx.head.rules, ctx.replica.rulebook.document_store.held)
        return rules, next_term(ctx.run, ctx.voter_set.term)

    board = Board(rules_and_next_term, ctx.peer.wall_clock, path)
    engine.server.proposals = board
    return board


async def keep_sharing(engine: Engine, board: Board) -> NoReturn:
    """Periodically exchange the board with one other peer, and emit `MembersAwaited` whenever that changes."""
    ctx = engine.ctx
    assert ctx is not None, "the engine has started"
    reported = _NOTHING_AWAITED
    turns = count()
    while True:
        await asyncio.sleep(max(_MIN_PAUSE_S, ctx.due.pause_s))
        if len(ctx.run.charter.members) < 2:
            continue

        present = {peer: entry for peer, entry in engine.announced().items() if entry.phase != "leaving"}
        member_names = {peer: passports.decode(entry.passport).payload.member for peer, entry in present.items()}
        member_peers = {peer for peer, entry in present.items() if entry.dialable and member_names[peer] != OPEN_MEMBER}
        await _exchange_with_one_peer(engine, ctx, board, member_peers - {ctx.me}, next(turns))
        board.merge()

        awaited = _describe_awaited(engine, ctx, board, set(member_names.values()))
        if awaited != reported:
            reported = awaited
            ctx.sink(awaited)


async def _exchange_with_one_peer(
    engine: Engine, ctx: Context, board: Board, member_peers: set[PeerId], turn: int
) -> None:
    """Exchange the board with one peer, and send it the governance documents if it has fewer than this one."""
    # Every other turn goes to a node from the invite (a seed). That may be a plain bootstrap node, which takes no part
    # in rounds and never starts an exchange itself.
    candidates = member_peers if turn % 2 else set(ctx.peer.seeds)
    if not candidates:
        candidates = member_peers.union(ctx.peer.seeds)

    for peer in sample_peers(sorted(candidates - ctx.attendance.outdated()), 1, f"{ctx.me}/{turn}"):
        answer = await board.exchange(engine.caller, peer)
        documents = ctx.replica.rulebook.document_store.held
        # A new member may be waiting at that peer for the amendment that admits it.
        if answer is not None and answer.documents < len(documents):
            await engine.caller.try_ask(peer, wire.PushDocuments(documents), wire.Missing, wire.KIB, SHORT_CALL_S)


def _describe_awaited(engine: Engine, ctx: Context, board: Board, announced_members: set[str]) -> events.MembersAwaited:
    """Return the event that lists the absent members, the open invitations and the open proposals."""
    rules = board.rules
    present = announced_members | {engine.passport.signed().payload.member}
    voters = rules.member_keys
    voting_members = [member.name for member in rules.charter.members if member.key in voters]
    absent = tuple(name for name in voting_members if name not in present)
    return events.MembersAwaited(
        # A sample of the DHT cannot show that a member is absent.
        absent=() if engine.is_sampled else absent,
        invited=tuple(wording.describe_invitations(board)),
        proposals=tuple(wording.describe_proposal(proposal, rules) for proposal in board.proposals(ctx.head.round)),
        pauses=ctx.run.secure is not None and len(present) < SECURE_MEMBERS,
    )
