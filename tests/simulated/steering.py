"""The commands of `tapestry run` on the in-memory network."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any, cast

from peers.cli.run.visit import Outcome, Visit
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.restart import Restart, SignedRestart
from swarm.compat.charters import min_release
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.network import request_only_transport
from swarm.observer.entrance import Entrance
from swarm.observer.rollback import Rollback
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore
from tests.simulated.swarm_helpers import round_context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity

FOUNDER = 99
OTHER_FOUNDER = 98


@dataclass(frozen=True)
class InMemoryEntrance(Entrance):
    async def dial(self, peers: Collection[PeerId]) -> None:
        """The in-memory network needs no connections."""


def make_entrance(sim: Simulation, caller: Caller, through: int = 0) -> Entrance:
    """A visit with an invite to one peer."""
    ctx = round_context(sim, through)
    nothing = cast(Any, None)
    return InMemoryEntrance(
        ctx.run.whole, b"", [ctx.me], caller, dict(ctx.peer.announced()), MemoryStore(), nothing, nothing
    )


def visitor_id(member: int = 0, visitor: int = 0) -> PeerId:
    return peer_identity(200 + 16 * visitor + member).peer_id


async def run_as_member(
    sim: Simulation, work: Callable[[Visit], Awaitable[Outcome]], *, through: int = 0, member: int = 0, visitor: int = 0
) -> Outcome:
    """Runs a command with a member's key and an invite to one peer. Commands at the same time need other visitors."""
    me = visitor_id(member, visitor)
    key = MEMBER_KEYS[member]
    passport = passports.issue(key, sim.charter, me, "DE", CREATED_S + 10**7, CREATED_S)
    door = request_only_transport(sim.network.transport(me), Ledger(None, lambda: 0.0), min_release(sim.charter))
    entrance = make_entrance(sim, Caller(door, wire.Hello(sim.run_info.id, passports.encode(passport))), through)
    try:
        return await work(
            Visit(entrance, key, "INVITE", lambda text: None, round_context(sim, through).peer.wall_clock)
        )
    finally:
        sim.network.kill(me)


def sign_as_founder(sim: Simulation, restart: Restart) -> bytes:
    return restarts.encode(restarts.sign_restart(SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0]))


def make_caller(sim: Simulation, number: int) -> Caller:
    visitor = peer_identity(number)
    passport = passports.issue(MEMBER_KEYS[0], sim.charter, visitor.peer_id, "DE", CREATED_S + 10**7, CREATED_S)
    door = request_only_transport(
        sim.network.transport(visitor.peer_id), Ledger(None, lambda: 0.0), min_release(sim.charter)
    )
    return Caller(door, wire.Hello(sim.run_info.id, passports.encode(passport)))


async def begin_rollback(sim: Simulation, number: int = FOUNDER, through: int = 0) -> Rollback:
    if sim.network.is_alive(peer_identity(number).peer_id):
        sim.network.kill(peer_identity(number).peer_id)
    found = Rollback(make_entrance(sim, make_caller(sim, number), through), lambda text: None)
    await found.refresh()
    return found


async def roll_back(
    sim: Simulation, wanted: int, *, or_earlier: bool = False, through: int = 0, founder: int = FOUNDER
) -> Restart:
    rollback = await begin_rollback(sim, founder, through)
    restart = await rollback.plan(wanted, or_earlier=or_earlier)
    assert await rollback.deliver(sign_as_founder(sim, restart)) > restart.round
    return restart
