"""Keeps a peer that is started after its last round from exiting, if the run is going to retrain.

Data is often withdrawn long after a run has finished, when all peers have exited. Their members then start them again,
in any order. One that comes after the founders' last signature must find the rollback, and one that comes before must
wait for it, because the rollback needs running peers.
"""

import asyncio
from contextlib import suppress
from itertools import count

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.restart import SignedRestart
from swarm.errors import ProtocolError
from swarm.governance.board import Board, OpenProposal
from swarm.governance.wording import SHORT_ID
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import first_of
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.monitoring.polling import ask_documents
from swarm.round.timing import handover

_MAX_ASKED = 8
_ASK_EVERY_S = 15.0


async def wait_for_retraining(ctx: Context, board: Board, max_rounds: int | None) -> None:
    """If a starting peer has no rounds left, look for a rollback, and wait for as long as a retraining is proposed.

    Args:
        max_rounds: The round after which this peer stops, with which a run ends that was planned by rounds.
    """
    has_reached_limit = max_rounds is not None and ctx.head.round >= max_rounds
    if not (handover.is_over(ctx) or has_reached_limit):
        return
    await _ask_for_news(ctx, board, turn=0)
    proposed = _proposed_retraining(board)
    if proposed is None or ctx.replica.is_restart_due:
        return

    if handover.is_over(ctx):
        # If the user does not wait, this has the final model written again, with the withdrawal on its card.
        ctx.sink(events.RunEnded(round=ctx.head.round, is_final=True, reason="the run is finished"))
    text = (
        f"the model of round {ctx.head.round} has seen withdrawn data, and so has any final-model in this state "
        f"folder. Proposal {proposed.id[:SHORT_ID]} retrains it: this peer waits for the founders' signatures, and "
        "then takes part again. Ctrl+C stops it"
    )
    ctx.sink(events.Note(text=text, is_warning=True, holds_up="peer"))
    await first_of(_until_restart_is_due(ctx), _until_proposal_is_gone(ctx, board))


async def _until_restart_is_due(ctx: Context) -> None:
    while not ctx.replica.is_restart_due:
        await ctx.inbox.changed.wait()


async def _until_proposal_is_gone(ctx: Context, board: Board) -> None:
    for turn in count(1):
        await asyncio.sleep(_ASK_EVERY_S)
        await _ask_for_news(ctx, board, turn)
        if _proposed_retraining(board) is None:
            ctx.sink(events.Note(text="the proposal to retrain is no longer open, so this peer waits no longer"))
            return


def _proposed_retraining(board: Board) -> OpenProposal | None:
    """Return an open proposal to retrain without withdrawn data, if there is one."""
    for entry in board.proposals():
        document = entry.documents[0]
        if not isinstance(document, SignedRestart):
            continue
        # If the owner could not state its withdrawal, only the postponed finish marks the rollback as a retraining.
        if document.restart.retraining is not None or document.restart.finish_from:
            return entry
    return None


async def _ask_for_news(ctx: Context, board: Board, turn: int) -> None:
    """Fetch the documents, restarts and proposals of the invite's nodes and of a few peers."""
    salt = f"{ctx.me}/{turn}"
    servers = sample_peers(sorted(ctx.peer.seeds), _MAX_ASKED, salt)
    others = sample_peers(sorted(ctx.peer.announced()), _MAX_ASKED, salt)
    await asyncio.gather(*(_ask_node(ctx, board, node) for node in sorted({*servers, *others} - {ctx.me})))
    board.merge()


async def _ask_node(ctx: Context, board: Board, node: PeerId) -> None:
    caller = ctx.peer.caller
    answer = await caller.try_ask(node, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, SHORT_CALL_S)
    if answer is None:
        return
    await ask_documents(ctx, node)  # These come first, because they may replace a key that has signed the restart.
    if answer.documents:
        with suppress(ProtocolError):
            ctx.replica.receive_restarts(answer.documents)
    await board.exchange(caller, node)
