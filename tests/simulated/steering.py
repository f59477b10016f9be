"""Runs the commands of `tapestry run`, with which members steer a run, against a simulated swarm.

A command is not a peer of the run. It *visits*: it takes a temporary identity with a passport signed by a member, and
contacts the run through one peer, as an invite would let it. That connection is its `Entrance`. Like a real command, it
knows only the founding charter, and derives the rules from the documents that this peer sends.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, cast

from multiaddr import Multiaddr

from benchmarks.memory_network.streams import MemoryTransport
from peers.cli.run.visit import Visit, check_member
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.restart import Restart, SignedRestart
from swarm.compat.charters import min_release
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.charters import apply_documents, ask_documents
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
CheckKey = Callable[[Run, PeerId], None]
"""Raises if a key may not run a command, as `check_member` does."""


@dataclass(frozen=True)
class InMemoryEntrance(Entrance):
    announced_now: Callable[[], Mapping[PeerId, wire.Announcement]] = dict

    async def read_dht(self) -> None:
        self.announcements.update(self.announced_now())

    async def dial(self, peers: Collection[PeerId]) -> None:
        """Do nothing, because the in-memory network needs no connections."""


async def fetch_run(sim: Simulation, caller: Caller, through: int = 0) -> Run:
    """Return the run under the rules that a command derives from the documents of the peer `through`."""
    documents = await ask_documents(caller, [Multiaddr(f"/p2p/{id_of(through)}")])
    return await apply_documents(Run(sim.charter), documents, MemoryStore())


async def make_entrance(sim: Simulation, caller: Caller, through: int = 0) -> Entrance:
    """Return the entrance of a visitor whose invite names the peer `through`."""
    return _entrance(sim, await fetch_run(sim, caller, through), caller, through)


def _entrance(sim: Simulation, run: Run, caller: Caller, through: int) -> Entrance:
    ctx = round_context(sim, through)
    announcements = dict(ctx.peer.announced())
    transport = cast(Any, MemoryTransport(sim.network, ctx.me))  # It only tells the peers' releases.
    unused = cast(Any, None)
    return InMemoryEntrance(
        run, b"", [ctx.me], caller, announcements, MemoryStore(), transport, unused, ctx.peer.announced
    )


def visitor_id(member: int = 0, visitor: int = 0) -> PeerId:
    """Return the temporary id of a member's command. It is far above the numbers of the run's peers."""
    return id_of(200 + 16 * visitor + member)


async def run_as_member[T](
    sim: Simulation,
    work: Callable[[Visit], Awaitable[T]],
    check_key: CheckKey = check_member,
    *,
    through: int = 0,
    member: int = 0,
    visitor: int = 0,
) -> T:
    """Run the command `work` with a member's key. Commands that run at the same time need different `visitor`s."""
    return await _visit(sim, visitor_id(member, visitor), MEMBER_KEYS[member], work, check_key, through)


async def run_with_key[T](
    sim: Simulation,
    key: Identity,
    work: Callable[[Visit], Awaitable[T]],
    check_key: CheckKey = check_member,
    *,
    through: int = 0,
    visitor: int = 0,
) -> T:
    """Run the command `work` with any key that the rules know, which may be a new key or a recovery key."""
    return await _visit(sim, visitor_id(0, visitor), key, work, check_key, through)


async def _visit[T](
    sim: Simulation,
    own_id: PeerId,
    key: Identity,
    work: Callable[[Visit], Awaitable[T]],
    check_key: CheckKey,
    through: int,
) -> T:
    """Take the steps of `visit_run`: fetch the rules, check the key, sign a passport under them, and do the work."""
    transport = sim.network.transport(own_id)
    ledger = Ledger(None, lambda: 0.0)
    wall_clock = round_context(sim, through).peer.wall_clock
    try:
        run = await fetch_run(sim, Caller(request_only_transport(transport, ledger)), through)
        check_key(run, key.peer_id)
        hello = wire.Hello(run.id, passports.encode(_visitor_passport(run, own_id, key, wall_clock())))
        caller = Caller(request_only_transport(transport, ledger, min_release(run.charter)), hello)
        return await work(Visit(_entrance(sim, run, caller, through), key, "INVITE", lambda text: None, wall_clock))
    finally:
        sim.network.kill(own_id)


def _visitor_passport(run: Run, own_id: PeerId, key: Identity, now_s: float) -> passports.SignedPassport:
    expires_s = now_s + passports.VISIT_S
    history = run.rules.history_with(key.peer_id)
    if history is not None and history.recovery_key == key.peer_id:
        member = history.member.name
        return passports.issue(key, run.charter, own_id, "DE", expires_s, now_s, "recovery", run=run.id, member=member)
    return run.rules.issue_passport(key, own_id, "DE", expires_s, now_s)


def sign_as_founder(sim: Simulation, restart: Restart) -> bytes:
    """Return the file of a restart that the founder has signed."""
    signed = restarts.sign_restart(SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
    return restarts.encode(signed)


def make_caller(sim: Simulation, number: int) -> Caller:
    """Return the means to send requests as a visitor with this peer number and a passport from the founder."""
    own_id = id_of(number)
    passport = passports.issue(MEMBER_KEYS[0], sim.charter, own_id, "DE", CREATED_S + 10**7, CREATED_S)
    ledger = Ledger(None, lambda: 0.0)
    transport = request_only_transport(sim.network.transport(own_id), ledger, min_release(sim.charter))
    return Caller(transport, wire.Hello(sim.run_info.id, passports.encode(passport)))


async def begin_rollback(sim: Simulation, number: int = FOUNDER, through: int = 0) -> Rollback:
    """Start the founder's rollback command, ending an earlier one, and let it read the run's state."""
    if sim.network.is_alive(id_of(number)):
        sim.network.kill(id_of(number))
    entrance = await make_entrance(sim, make_caller(sim, number), through)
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
