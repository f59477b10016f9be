"""Finds a way into the swarm: an address that a person typed, or a peer that this state folder remembers.

The node dials these addresses itself, because p2pd would not report one that does not answer.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Protocol

from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import peer_of
from swarm.net.tasks import cancel_all
from swarm.net.transport import StreamLostError

REACH_LIMIT_S = 7.0
"""A mistyped address is reported within 15 s of starting, even on a slow machine."""
MORE_LIMIT_S = 0.5
"""How long other peers may take once one has answered: one is enough."""
MAX_REMEMBERED_DIALLED = 8


class Dialler(Protocol):
    """The part of a transport that dials."""

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        """Why a proxy gives no way to these peers, with the remedy; empty if none was asked."""
        ...

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Raises StreamLostError."""
        ...


async def connects(dialler: Dialler, addresses: Sequence[Multiaddr]) -> bool:
    """Whether one peer answers at one of its addresses, in time."""
    for _ in range(2):
        try:
            async with asyncio.timeout(REACH_LIMIT_S):
                await dialler.connect(addresses)
                return True
        except StreamLostError:
            break
        except TimeoutError:
            if not dialler.obstacle(addresses):  # a proxy is asked after the direct try, and gets its own time
                break
    return False


async def reach(dialler: Dialler, ways: Mapping[PeerId, Sequence[Multiaddr]]) -> list[Multiaddr]:
    """Dials all peers at once. Returns an address of each that answers first or soon after, in the order of `ways`."""
    tasks = {peer: asyncio.create_task(connects(dialler, addresses)) for peer, addresses in ways.items()}
    try:
        pending = set(tasks.values())
        while pending and not any(task.done() and task.result() for task in tasks.values()):
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=MORE_LIMIT_S)
        return [ways[peer][0] for peer, task in tasks.items() if task.done() and task.result()]
    finally:
        await cancel_all(*tasks.values())


async def enter(
    dialler: Dialler, typed: Sequence[Multiaddr], remembered: Mapping[PeerId, Sequence[Multiaddr]]
) -> tuple[list[Multiaddr], str]:
    """Returns the addresses that answered, and a message for the user; the message is empty if a typed address did.

    Raises:
        NetworkError: no peer answered, and this state folder remembers none to wait for.
    """
    few = dict(list(remembered.items())[:MAX_REMEMBERED_DIALLED])
    typed_ways = by_peer(typed)
    reached = await reach(dialler, {**few, **typed_ways})
    if not typed or any(peer_of(address) in typed_ways for address in reached):
        return reached, ""
    where = ", ".join(str(address) for address in typed)
    if reached:
        return reached, f"cannot reach {where}: entering through {len(reached)} of the peers met before"
    if few:
        told = (
            f"cannot reach {where}, nor the {len(few)} peers met last: waiting for one of {len(remembered)} met before"
        )
        return [], "; ".join(filter(None, (told, dialler.obstacle(typed))))
    raise no_way_in(dialler, typed, f"cannot reach {where}", "is it running, and is the address the one it printed?")


def no_way_in(dialler: Dialler, addresses: Sequence[Multiaddr], cause: str, remedy: str) -> NetworkError:
    """The error for addresses that do not answer. If a proxy was asked too, its failure has the better remedy."""
    obstacle = dialler.obstacle(addresses)
    return NetworkError(f"{cause} directly, and {obstacle}" if obstacle else f"{cause}: {remedy}")


def in_turn(remembered: Mapping[PeerId, Sequence[Multiaddr]], number: int) -> dict[PeerId, Sequence[Multiaddr]]:
    """Remembered peers to dial in one go: each `number` gives others, and a few numbers cover all."""
    ways = list(remembered.items())
    goes = max(1, -(-len(ways) // MAX_REMEMBERED_DIALLED))
    return dict(ways[number % goes :: goes])


def by_peer(addresses: Sequence[Multiaddr]) -> dict[PeerId, Sequence[Multiaddr]]:
    """The addresses of each peer that they name, in their order."""
    ways: dict[PeerId, list[Multiaddr]] = {}
    for address in addresses:
        ways.setdefault(peer_of(address), []).append(address)
    return dict(ways)
