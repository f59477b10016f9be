"""Slows down a peer that trains alone, which would otherwise commit rounds faster than newcomers can follow.

A peer that is the only voter waits for nobody, whereas a newcomer has to download each round's result. The lone
peer therefore holds its update back, until its round has lasted about as long as such a download.
"""

import asyncio

from swarm.clock import monotonic_s
from swarm.round.context import Context

_MIN_ROUND_TRANSFERS = 2
"""While others follow a lone peer, its rounds last at least this many times as long as one update takes over the
charter's slowest link."""
_FOLLOWED_FOR_S = 60.0
"""How long after serving a download a lone peer assumes that a newcomer is still following it."""
_POLL_S = 1.0


async def wait_for_slower_peers(ctx: Context, last_served_s: float) -> None:
    """Wait until this peer may submit its update. If the charter fixes the length of a round, that is at once.

    Args:
        last_served_s: The time at which this peer last served a download. This reveals newcomers, which announce
            themselves only once they have a state.
    """
    min_round_s = _MIN_ROUND_TRANSFERS * ctx.run.vector_transfer_s
    if not min_round_s or ctx.run.charter.training.round_seconds:
        return

    other_voters = ctx.voter_set.peers - {ctx.me}
    if not other_voters:
        has_neighbours = bool(ctx.peer.announced().keys() - {ctx.me})
        has_served_recently = monotonic_s() - last_served_s < _FOLLOWED_FOR_S + min_round_s
        if has_neighbours or has_served_recently:
            await asyncio.sleep(ctx.open_round.began_s + min_round_s - monotonic_s())
        return

    # The first round with other peers needed none of their votes, so they may still be receiving its results.
    previous = ctx.replica.archive.committed(ctx.head.round - 1)
    if previous is None or previous.roster.peers != (ctx.me,):
        return
    while monotonic_s() < ctx.open_round.began_s + min_round_s:
        if all(entry.round >= ctx.round for peer, entry in ctx.peer.announced().items() if peer in other_voters):
            return
        await asyncio.sleep(min(_POLL_S, min_round_s))
