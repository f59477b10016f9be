"""Keeps a command from delivering a document that nodes of a release before 0.12 would ignore.

Those releases recognise a document by its digest, which leaves out the signatures, and never replace their first copy.
If that copy is no longer valid, for example because a rollback has put a signer's expulsion before it, they ignore the
one that the members have signed again. Upgraded voters do take it, so the voters would follow different rules, and
rounds would stop until one side had a quorum.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from swarm.charter.epochs import digest_of
from swarm.charter.log import is_applied
from swarm.compat.charters import ORDERED_LOG_RELEASE
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.observer.entrance import Entrance
from swarm.observer.visitor_chain import VisitorChain
from swarm.text.names import format_names
from swarm.versioning import serialization


async def check_older_nodes(
    entrance: Entrance, chain: VisitorChain, recipients: Iterable[PeerId], documents: Sequence[bytes]
) -> None:
    """Raise `CharterError` if a recipient may run an older release, and holds an invalid copy of a document.

    Only voters and the invite's nodes count, since any stranger could otherwise veto a decision.
    """
    if chain.end.rules.has_log:
        return
    essential = {*chain.voters.voters, *entrance.seeds}
    older = [peer for peer in recipients if peer in essential and _may_be_older(entrance, peer)]
    held_digests = await asyncio.gather(*(_digests_at(entrance, peer) for peer in older))

    ignoring: list[PeerId] = []
    for peer, digests in zip(older, held_digests, strict=True):
        already_held = [data for data in documents if digest_of(data) in digests]
        if not already_held:
            continue
        its_documents = await entrance.read_documents(chain, [peer])
        if not all(is_applied(its_documents.newest, data) for data in already_held):
            ignoring.append(peer)

    if ignoring:
        names = format_names(f"…{peer[-8:]} of {entrance.member_of(peer) or 'the invite'}" for peer in ignoring)
        raise CharterError(
            f"nothing has changed, because a release before {ORDERED_LOG_RELEASE} would ignore the new signatures, "
            f"and rounds would stop. Upgrade and restart these nodes, then type the command again: {names}"
        )


def _may_be_older(entrance: Entrance, peer: PeerId) -> bool:
    """Return whether a node runs an older release, or a relay hides which one it runs."""
    release = entrance.release_of(peer)
    return release is None or serialization.is_newer(ORDERED_LOG_RELEASE, release)


async def _digests_at(entrance: Entrance, peer: PeerId) -> set[str]:
    """Return the digests of all documents that a node holds, whether they are valid or not."""
    digests: set[str] = set()
    for answer in await entrance.documents_of([peer]):
        for data in answer.documents:
            with suppress(CharterError):
                digests.add(digest_of(data))
    return digests
