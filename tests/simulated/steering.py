"""The commands of `tapestry run` on the in-memory network."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any, cast

from peers.cli.run.enacting import Outcome
from peers.cli.run.visit import Visit
from swarm.charter import passport as passports
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.client_network import strangers_door
from swarm.observer.entrance import Entrance
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore
from tests.simulated.home import context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity


@dataclass(frozen=True)
class _InMemory(Entrance):
    async def dial(self, peers: Collection[PeerId]) -> None:
        """The in-memory network needs no connections."""


def entrance_of(sim: Simulation, caller: Caller, through: int = 0) -> Entrance:
    """A visit with an invite to one peer."""
    ctx, nothing = context(sim, through), cast(Any, None)
    return _InMemory(ctx.run.whole, b"", [ctx.me], caller, dict(ctx.announced()), MemoryStore(), nothing, nothing)


def visitor_id(member: int = 0, visitor: int = 0) -> PeerId:
    return peer_identity(200 + 16 * visitor + member).peer_id


async def command(
    sim: Simulation, work: Callable[[Visit], Awaitable[Outcome]], *, through: int = 0, member: int = 0, visitor: int = 0
) -> Outcome:
    """Runs a command with a member's key and an invite to one peer. Commands at the same time need other visitors."""
    me, key = visitor_id(member, visitor), MEMBER_KEYS[member]
    passport = passports.issue(key, sim.charter, me, "DE", CREATED_S + 10**7, CREATED_S)
    door = strangers_door(sim.network.transport(me), Ledger(None, lambda: 0.0), sim.charter.needs)
    entrance = entrance_of(sim, Caller(door, wire.Hello(sim.run_info.id, passports.encode(passport))), through)
    try:
        return await work(Visit(entrance, key, "INVITE", lambda text: None))
    finally:
        sim.network.kill(me)
