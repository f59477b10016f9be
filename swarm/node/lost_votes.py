"""Keeps a bootstrap node that has lost its state folder from signing a second chain.

Such a node does not know which rounds it has voted in, and the peer that gives it the model may be behind. As the only
voter it would decide those rounds again. So it then votes only after a founder's restart, which every peer follows.
"""

from swarm import events
from swarm.round.acceptor import Acceptor
from swarm.round.context import Context
from swarm.storage.store import Store

_ADVICE = (
    "this node is the only voter, and has lost its votes: start the peers with the newest rounds, then type "
    "`tapestry run recover INVITE --identity KEY --anyway`"
)


async def suspend(store: Store) -> None:
    """Durably refuses to vote. Call it before the folder gets any state."""
    await Acceptor(store).begin_term(0, 1)


async def settle(ctx: Context) -> None:
    """Lifts a suspension if other voters decide with this one. Call it before the first round."""
    # Restarts of clocked runs begin far higher terms (`ballot_term`), so the next term is never a real one.
    next_term = ctx.electorate.term + 1
    if not ctx.run.charter.is_clocked or ctx.acceptor.state.term not in (1, next_term):
        return
    if ctx.electorate.has_quorum({ctx.me}):
        await ctx.acceptor.begin_term(0, next_term)
        ctx.sink(events.Note(text=_ADVICE, is_warning=True))
    else:
        await ctx.acceptor.start_over()
