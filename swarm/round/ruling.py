"""Takes amendments and revocations from other peers and from the state folder.

Documents count from the next group on: a group that has its roster ends under the rules it began with. Without such a
group they count at once, and an attempt that is still forming begins again under them.
"""

from collections.abc import Sequence

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import Context

_ASK_LIMIT_S = 3.0


def told_documents(ctx: Context, documents: Sequence[bytes]) -> list[bytes]:
    """Takes amendments and revocations from another peer; returns those that are valid and new."""
    taken = ctx.rulebook.shelf.take(ctx.head.rules, documents)
    if taken:
        ctx.in_background(ctx.rulebook.shelf.save(taken))
        if not ctx.is_in_group:
            ctx.adopt_rules()
        ctx.news.changed.fire()
    return taken


def read_documents(ctx: Context) -> None:
    """Takes the documents from the state folder, and sends new ones to all other peers. Raises StateError."""
    taken = told_documents(ctx, ctx.store.load_documents())
    if taken:
        others = {*ctx.electorate.voters, *ctx.announced(), *ctx.seeds} - {ctx.me}
        ctx.in_background(ctx.push(sorted(others), wire.PushDocuments(tuple(taken))))


async def ask_documents(ctx: Context, peer: PeerId) -> None:
    """Gets the documents of a peer that follows other rules."""
    try:
        answer = await ctx.caller.ask(
            peer, wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S
        )
        told_documents(ctx, answer.documents)
    except (StreamLostError, ProtocolError):
        return  # the next peer that names other rules is asked again
