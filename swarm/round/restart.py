"""Takes over a founders' restart: it replaces the open round's electorate, tells all other peers, and keeps votes.

Attempts begin anew in the next term. This peer's joins still report its earlier vote in the open round. So a value that
lost peers may have decided is proposed again (swarm.round.acceptor). Where rounds go by the clock, that vote
is given up instead: lost peers that return follow the restart from any depth.
"""

from dataclasses import replace

from swarm import events
from swarm.chain.position import is_named
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.net import wire
from swarm.round.context import Context
from swarm.storage.stored_chain import encode_restarts


async def take_restart(ctx: Context) -> bool:
    """Puts a restart from other peers in force if it names this peer's head. False if it names another record."""
    documents = ctx.news.restarts
    newest = read_restarts(documents, ctx.run)
    if ballot_term(ctx.run, newest) <= ctx.electorate.term:
        ctx.news.restarts = ()  # a record has brought it meanwhile
        return True
    if not is_named(ctx.run, documents, ctx.head.mark):
        return False
    mark = ctx.head.mark.restarted(ctx.run, documents)
    await ctx.store.save_restarts(encode_restarts(mark.electorate.restarts))
    if ctx.run.charter.is_clocked:
        await ctx.acceptor.begin_term(mark.round, mark.electorate.term)
    ctx.head = replace(ctx.head, electorate=mark.electorate)
    if ctx.news.restarts == documents:  # a later restart may have come while this one was saved
        ctx.news.restarts = ()
    ctx.begin_round()
    ctx.seats.clear_before(ctx.round + 1, 0)
    ctx.sink(
        events.Restarted(
            term=newest.term,
            round=newest.round,
            voters=len(mark.electorate.voters),
            is_elector=ctx.me in mark.electorate.peers,
        )
    )
    others = (mark.electorate.voters | ctx.announced().keys()) - {ctx.me}
    ctx.in_background(ctx.push(sorted(others), wire.PushRestarts(mark.electorate.restarts)))
    return True
