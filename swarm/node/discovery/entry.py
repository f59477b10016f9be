"""Makes a peer's first connection to the swarm, at an address that the user gave or the state folder remembers.

The node dials these addresses itself, because the libp2p daemon would not report one that does not answer.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import Protocol

from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.tasks import cancel_all
from swarm.net.transport import StreamLostError

REACH_LIMIT_S = 7.0
"""The time limit for one dial. It lets a mistyped address be reported within 15 s, even on a slow machine."""
MORE_LIMIT_S = 0.5
"""How long to wait for further peers once one has answered, which is already enough."""
MAX_REMEMBERED_DIALLED = 8
IF_MOVED = "If it has moved, use the new invite, which it prints and its peers' `tapestry status` shows"
"""Advice for a command that cannot reach the server of its invite."""


class Dialler(Protocol):
    """The part of a transport that dials."""

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        """Explain how a proxy bars these addresses and what to do, or return "" if none does."""
        ...

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Connect to one peer at any of its addresses, or raise `StreamLostError`."""
        ...


async def try_connect(dialler: Dialler, addresses: Sequence[Multiaddr]) -> bool:
    """Dial one peer, and return whether it answers at any of its addresses in time."""
    for _ in range(2):
        try:
            async with asyncio.timeout(REACH_LIMIT_S):
                await dialler.connect(addresses)
                return True
        except StreamLostError:
            return False
        except TimeoutError:
            # A proxy is tried only after the direct dial, so it gets a second try with a time limit of its own.
            if not dialler.obstacle(addresses):
                return False
    return False


async def dial_all(dialler: Dialler, addresses_by_peer: Mapping[PeerId, Sequence[Multiaddr]]) -> list[Multiaddr]:
    """Dial all peers in parallel, and return one address for each that has answered, in the order given.

    This waits only `MORE_LIMIT_S` beyond the first answer, so slower peers are left out.
    """
    tasks = {
        peer: asyncio.create_task(try_connect(dialler, addresses)) for peer, addresses in addresses_by_peer.items()
    }

    def reached() -> list[PeerId]:
        return [peer for peer, task in tasks.items() if task.done() and task.result()]

    try:
        pending = set(tasks.values())
        while pending and not reached():
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=MORE_LIMIT_S)
        return [addresses_by_peer[peer][0] for peer in reached()]
    finally:
        await cancel_all(*tasks.values())


async def dial_or_fall_back(
    dialler: Dialler, addresses: Sequence[Multiaddr], fallback: Sequence[str]
) -> list[Multiaddr]:
    """Like `dial_all`, but if nobody answers at `addresses`, dial the `fallback` of their invite.

    The two are not dialled together, because a quick peer would then leave a slower server out.
    """
    reached = await dial_all(dialler, group_by_peer(addresses))
    if reached:
        return reached
    return await dial_all(dialler, group_by_peer([parse_join_address(text) for text in fallback]))


async def enter(
    dialler: Dialler, typed: Sequence[Multiaddr], remembered: Mapping[PeerId, Sequence[Multiaddr]]
) -> tuple[list[Multiaddr], str]:
    """Dial the addresses that the user typed, and the most recently seen of the remembered peers.

    Returns:
        The addresses that answered, and a message for the user if none of the typed ones did.

    Raises:
        NetworkError: No peer answered, and the state folder remembers none to wait for.
    """
    recent = dict(list(remembered.items())[:MAX_REMEMBERED_DIALLED])
    typed_by_peer = group_by_peer(typed)
    reached = await dial_all(dialler, {**recent, **typed_by_peer})
    if not typed or any(peer_of(address) in typed_by_peer for address in reached):
        return reached, ""

    cause = f"cannot reach {', '.join(str(address) for address in typed)}"
    if reached:
        return reached, f"{cause}: entering through {len(reached)} of the peers met before"
    if not recent:
        raise unreachable_error(dialler, typed, cause, "is it running, and is the address the one it printed?")

    message = f"{cause}, nor the {len(recent)} peers met last: waiting for one of {len(remembered)} met before"
    obstacle = dialler.obstacle(typed)
    if obstacle:
        return [], f"{message}; {obstacle}"
    return [], f"{message}. If the run's server has moved, type the same command with its new invite"


def unreachable_error(dialler: Dialler, addresses: Sequence[Multiaddr], cause: str, remedy: str) -> NetworkError:
    """Return the error for addresses that do not answer. The advice for a known obstacle replaces `remedy`."""
    obstacle = dialler.obstacle(addresses)
    if obstacle:
        return NetworkError(f"{cause} directly, and {obstacle}")
    return NetworkError(f"{cause}: {remedy}")


def select_batch(remembered: Mapping[PeerId, Sequence[Multiaddr]], number: int) -> dict[PeerId, Sequence[Multiaddr]]:
    """Return one batch of remembered peers to dial. Consecutive numbers cycle through all the batches."""
    peers = list(remembered.items())
    batches = max(1, math.ceil(len(peers) / MAX_REMEMBERED_DIALLED))
    return dict(peers[number % batches :: batches])


def group_by_peer(addresses: Sequence[Multiaddr]) -> dict[PeerId, Sequence[Multiaddr]]:
    """Group addresses by the peer that they name, keeping their order."""
    groups: dict[PeerId, list[Multiaddr]] = {}
    for address in addresses:
        groups.setdefault(peer_of(address), []).append(address)
    return dict(groups)
