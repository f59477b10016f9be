"""Runs the commands of `tapestry run`, with which members steer a run, against a simulated swarm.

A command is not a peer of the run. It *visits*: it takes a temporary identity with a passport signed by a member, and
contacts the run through one peer, as an invite would let it. That connection is its `Entrance`.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from benchmarks.memory_network.streams import MemoryTransport
from peers.cli.run.visit import Outcome, Visit
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.restart import Restart, SignedRestart
from swarm.compat.charters import min_release
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.network import request_only_transport
from swarm.observer.entrance import Entrance
from swarm.observer.rollback import Rollback
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore
from tests.simulated.swarm_helpers import id_of, round_context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

FOUNDER = 99
"""The peer number under which the founder visits."""
OTHER_FOUNDER = 98
T = TypeVar("T")


@dataclass(frozen=True)
class InMemoryEntrance(Entrance):
    announced_now: Callable[[], Mapping[PeerId, wire.Announcement]] = dict

    async def read_dht(self) -> None:
        self.announcements.update(self.announced_now())

    async def dial(self, peers: Collection[PeerId]) -> None:
        """Do nothing, because the in-memory network needs no connections."""


def make_entrance(sim: Simulation, caller: Caller, through: int = 0) -> Entrance:
    """Return the entrance of a visitor whose invite names the peer `through`."""
    ctx = round_context(sim, through)
    announcements = dict(ctx.peer.announced())
    transport = cast(Any, MemoryTransport(sim.network, ctx.me))  # It only tells the peers' releases.
    unused = cast(Any, None)
    return InMemoryEntrance(
        ctx.run.whole, b"", [ctx.me], caller, announcements, MemoryStore(), transport, unused, ctx.peer.announced
    )


def visitor_id(member: int = 0, visitor: int = 0) -> PeerId:
    """Return the temporary id of a member's command. It is far above the numbers of the run's peers."""
    return id_of(200 + 16 * visitor + member)


async def run_as_member(
    sim: Simulation, work: Callable[[Visit], Awaitable[Outcome]], *, through: int = 0, member: int = 0, visitor: int = 0
) -> Outcome:
    """Run the command `work` with a member's key. Commands that run at the same time need different `visitor`s."""
    own_id = visitor_id(member, visitor)
    member_key = MEMBER_KEYS[member]
    entrance = make_entrance(sim, _make_caller(sim, own_id, member_key), through)
    wall_clock = round_context(sim, through).peer.wall_clock
    try:
        return await work(Visit(entrance, member_key, "INVITE", lambda text: None, wall_clock))
    finally:
        sim.network.kill(own_id)


async def run_with_key(
    sim: Simulation, key: Identity, work: Callable[[Visit], Awaitable[T]], *, through: int = 0, visitor: int = 0
) -> T:
    """Run the command `work` with any key that the rules know, which may be a new key or a recovery key."""
    own_id = visitor_id(0, visitor)
    ctx = round_context(sim, through)
    history = ctx.run.rules.history_with(key.peer_id)
    assert history is not None
    role = "recovery" if key.peer_id == history.recovery_key else "peer"
    passport = passports.issue(
        key, sim.charter, own_id, "DE", CREATED_S + 10**7, CREATED_S, role, member=history.member.name
    )
    entrance = make_entrance(sim, _caller_with(sim, passport), through)
    try:
        return await work(Visit(entrance, key, "INVITE", lambda text: None, ctx.peer.wall_clock))
    finally:
        sim.network.kill(own_id)


def sign_as_founder(sim: Simulation, restart: Restart) -> bytes:
    """Return the file of a restart that the founder has signed."""
    signed = restarts.sign_restart(SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
    return restarts.encode(signed)


def make_caller(sim: Simulation, number: int) -> Caller:
    """Return the means to send requests as a visitor with this peer number and a passport from the founder."""
    return _make_caller(sim, id_of(number), MEMBER_KEYS[0])


def _make_caller(sim: Simulation, own_id: PeerId, member_key: Identity) -> Caller:
    return _caller_with(sim, passports.issue(member_key, sim.charter, own_id, "DE", CREATED_S + 10**7, CREATED_S))


def _caller_with(sim: Simulation, passport: passports.SignedPassport) -> Caller:
    own_id = passport.payload.peer_id
    ledger = Ledger(None, lambda: 0.0)
    transport = request_only_transport(sim.network.transport(own_id), ledger, min_release(sim.charter))
    return Caller(transport, wire.Hello(sim.run_info.id, passports.encode(passport)))


async def begin_rollback(sim: Simulation, number: int = FOUNDER, through: int = 0) -> Rollback:
    """Start the founder's rollback command, ending an earlier one, and let it read the run's state."""
    if sim.network.is_alive(id_of(number)):
        sim.network.kill(id_of(number))
    entrance = make_entrance(sim, make_caller(sim, number), through)
    rollback = Rollback(entrance, lambda text: None)
    await rollback.refresh()
    return rollback


async def roll_back(
    sim: Simulation, wanted: int, *, or_earlier: bool = False, through: int = 0, founder: int = FOUNDER
) -> Restart:
    """Roll the run back to the round `wanted`, and wait until it has committed a new round after it."""
    rollback = await begin_rollback(sim, founder, through)
    restart = await rollback.plan(wanted, or_earlier=or_earlier)
    new_head = await rollback.deliver(sign_as_founder(sim, restart))
    assert new_head > restart.round
    return restart
