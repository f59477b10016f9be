"""Catches a peer with a given role in a given phase of a secure sum in groups, so that it can drop out just there.

The later phases last for a few frames, so faults at random moments would rarely strike in them. A phase is recognised
by the frame that a peer is about to send.
"""

import asyncio
from collections.abc import Callable, Set
from dataclasses import dataclass
from enum import StrEnum

from benchmarks.memory_network import Link, MemoryNetwork
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.sums import MaskedSums
from tests.simulated.swarm_helpers import frame_kind, number_of
from tests.simulation import Simulation


class Phase(StrEnum):
    """How far a peer has got in a secure sum."""

    BEFORE_PARTS = "before its parts"
    AMONG_PARTS = "among its parts"
    REPORTING = "while reporting"
    LISTED = "after the list"
    SIGNED = "after signing"
    REVEALED = "after revealing"
    AMONG_SUMS = "among its sums"
    AMONG_RESULTS = "among its results"


class Role(StrEnum):
    """What a peer does in a secure sum. It has the first of these roles that applies."""

    LEADER = "leader"
    COORDINATOR = "coordinator"
    OWNER = "owner"
    SENDER = "sender"


_PHASE_BY_FRAME = {
    "OpenReduce": Phase.BEFORE_PARTS,
    "Part": Phase.AMONG_PARTS,
    "PartsReport": Phase.REPORTING,
    "AllKeptIs": Phase.LISTED,
    "SelfMaskIs": Phase.SIGNED,
    "Sum": Phase.AMONG_SUMS,
    "ChunkResult": Phase.AMONG_RESULTS,
}


@dataclass(frozen=True)
class Victim:
    """A peer at the moment when it was caught."""

    number: int
    role: Role
    recipient: int
    """The peer to which it was about to send a frame."""


@dataclass
class Ambush:
    """Calls `strike` once, for the first peer that has one of these roles and is in this phase."""

    phase: Phase
    roles: Set[Role]
    strike: Callable[[Victim], None]
    spared_frames: int = 0
    """How many such frames pass first, so that only some peers hear from the victim."""
    has_struck: bool = False

    def on_frame(self, sim: Simulation, source: PeerId, target: PeerId, frame: bytes) -> None:
        """Inspect a frame before it is sent."""
        # A peer has revealed its self-mask just after the frame that shows that it has signed.
        is_after_frame = self.phase is Phase.REVEALED
        awaited = Phase.SIGNED if is_after_frame else self.phase
        if self.has_struck or _PHASE_BY_FRAME.get(frame_kind(frame)) is not awaited:
            return
        number = number_of(sim, source)
        driver = _driver_of(sim, number)
        if driver is None or _role_of(driver) not in self.roles or not _is_own_step(source, frame):
            return
        if self.spared_frames:
            self.spared_frames -= 1
            return

        self.has_struck = True
        victim = Victim(number, _role_of(driver), number_of(sim, target))
        if is_after_frame:
            asyncio.get_running_loop().call_soon(self.strike, victim)
        else:
            self.strike(victim)


def _driver_of(sim: Simulation, number: int) -> SecureSumDriver | None:
    engine = sim.peers[number].engine
    if engine is None or engine.ctx is None or not sim.is_alive(number):
        return None
    reduction = engine.ctx.aggregator.reduction
    return reduction.sums.driver if reduction is not None and isinstance(reduction.sums, MaskedSums) else None


def _role_of(driver: SecureSumDriver) -> Role:
    if driver.roster.peers[driver.index] == driver.roster.ballot.leader:
        return Role.LEADER
    if driver._coordination is not None and driver._coordination.dropouts.coordinator == driver.index:
        return Role.COORDINATOR
    return Role.OWNER if driver.plan.owned(driver.index) else Role.SENDER


def _is_own_step(source: PeerId, frame: bytes) -> bool:
    """Return False for a statement that a peer only passes on, and for a report that it sends before it has parts."""
    match frame_kind(frame):
        case "AllKeptIs" | "SelfMaskIs":
            return wire.decode(frame, wire.AllKeptIs | wire.SelfMaskIs).statement.author == source
        case "PartsReport":
            return wire.decode(frame, wire.PartsReport).has_all_parts
        case _:
            return True


class CuttableNetwork(MemoryNetwork):
    """A network in which the link between two peers can fail, while both still reach all others."""

    def __init__(self, seed: int, link: Link | None = None) -> None:
        super().__init__(seed, link)
        self._cut_links: set[frozenset[PeerId]] = set()

    def cut(self, a: PeerId, b: PeerId) -> None:
        """Break the streams between two peers, and refuse new ones until `mend` or `heal`."""
        self._cut_links.add(frozenset((a, b)))
        for local, remote in ((a, b), (b, a)):
            for end in list(self._ends.get(local, ())):
                if end.remote == remote:
                    end.close()

    def mend(self, a: PeerId, b: PeerId) -> None:
        self._cut_links.discard(frozenset((a, b)))

    def heal(self) -> None:
        self._cut_links.clear()
        super().heal()

    def connected(self, a: PeerId, b: PeerId) -> bool:
        return frozenset((a, b)) not in self._cut_links and super().connected(a, b)
