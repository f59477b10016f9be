"""Tests the seven faults of hivemind's averaging test, and freezes, against each role in the middle of a round.

A peer's role is its place in that round's plan: a sender that owns nothing, an owner, the leader, or the "heir" that
takes over from an owner that has just died. With two levels, there are also a region's owner (of sums) and the
root's owner (of results).

The survivors must commit the same round. With one death, that takes at most twice the time of an undisturbed round
plus one reduce deadline. Slow peers, and dead ones that come back, must be in a roster again a few rounds later.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from statistics import median

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.reduce.plan import ReducePlan
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from tests.long import LAB
from tests.simulation import SimPeer, Simulation, make_charter

PEERS = 6
UNDIALABLE = 5
WARM_ROUNDS = 5
"""Rounds before the fault, so that the deadlines in force are learnt ones."""
SLOWER = 2000.0
"""Times slower than the rest: a frame then takes seconds."""
COME_BACK_S = 120.0
"""Seconds for a slow peer to come back: its frames are still on their way, and its attempts have own deadlines."""
ROLES = {1: ("sender", "owner", "leader", "heir"), 2: ("sender", "region owner", "root owner", "leader", "heir")}


class Tag(msgspec.Struct):
    t: str


FAULTS = {
    "none": (("OpenReduce",), 1),
    "fail_before": (("OpenReduce",), 1),
    "fail_sending": (("Part",), 2),
    "slow_sending": (("Part",), 1),
    "fail_reducing": (("ChunkResult", "Sum"), 2),
    "slow_reducing": (("ChunkResult", "Sum"), 1),
    "cancel": (("Part",), 2),
    "freeze_sending": (("Part",), 2),
    "freeze_reducing": (("ChunkResult", "Sum"), 1),
}
"""For each fault: it strikes its victim at the n-th frame of these kinds."""


@dataclass
class Strike:
    """Watches one round, finds the peer that plays the role in it, and lets the fault happen at the right frame."""

    sim: Simulation
    round_number: int
    role: str
    fault: str
    do: Callable[[int], None]
    victim: int | None = None
    dead_before: int | None = None
    """The owner whose heir is struck."""
    at_s: float | None = None
    """Virtual time at which it struck."""
    _left: int = 0
    _numbers: Mapping[PeerId, int] = field(default_factory=dict[PeerId, int])

    def __post_init__(self) -> None:
        self._numbers = {peer.id: number for number, peer in self.sim.peers.items()}
        self._left = FAULTS[self.fault][1]

    def on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        if self.at_s is not None:
            return
        kind = msgspec.msgpack.decode(frame, type=Tag).t
        if self.victim is None:
            ctx = context(self.sim, self._numbers[source])
            if kind == "OpenReduce" and ctx.round == self.round_number:
                self._cast(ctx)
            if self.victim is None:
                return
        kinds, _ = FAULTS[self.fault]
        if self.role == "heir" and "Part" in kinds:
            kinds = (*kinds, "Sum")  # its parts may all have gone before it inherited
        me = self.sim.peers[self.victim].id
        # A peer that owns nothing reduces nothing, so it is struck when results come to it.
        acts = target == me if self.role == "sender" and "ChunkResult" in kinds else source == me
        if kind in kinds and acts and (self.role != "heir" or self._has_inherited()):
            self._left -= 1
            if self._left <= 0:
                self.at_s = asyncio.get_running_loop().time()
                self.do(self.victim)

    def _cast(self, ctx: Context) -> None:
        """Finds the peer with the role, by the plan of the roster that has just been closed."""
        assert ctx.aggregator.reduction is not None
        roster = ctx.aggregator.reduction.roster
        plan = ctx.aggregator.reduction.plan
        leader = roster.index[roster.ballot.leader]
        participant = participants_of(plan, leader, ctx.run.grid.chunks)[self.role] if self.role != "sender" else None
        number = self._numbers[roster.peers[participant]] if participant is not None else UNDIALABLE
        if self.role == "heir":
            first = participants_of(plan, leader, ctx.run.grid.chunks)["root owner"]
            self.dead_before = self._numbers[roster.peers[first]]
            self.sim.kill(self.dead_before)
        self.victim = number

    def _has_inherited(self) -> bool:
        """Whether a peer has seen the heir take over."""
        assert self.victim is not None
        heir = self.sim.peers[self.victim].id
        return any(
            event.owner == heir for peer in self.sim.peers.values() for event in peer.events_of(events.ChunkTakenOver)
        )


def participants_of(plan: ReducePlan, leader: int, chunks: int) -> dict[str, int]:
    """Return a roster index for each role except the sender. Only the role "leader" gets the leader's index."""
    found = {"leader": leader}
    for chunk in range(chunks):
        root = plan.owner(plan.root, chunk, set())
        assert root is not None
        heir = plan.owner(plan.root, chunk, {root})
        if root != leader and heir is not None and heir != leader and "heir" not in found:
            found |= {"root owner": root, "owner": root, "heir": heir}
        for group in plan.root.children:
            region = plan.owner(group, chunk, set())
            if region is not None and region not in (root, leader):
                found.setdefault("region owner", region)
    return found


def context(sim: Simulation, number: int) -> Context:
    engine = sim.peers[number].engine
    assert engine is not None
    assert engine.ctx is not None
    return engine.ctx


def strikes() -> list[object]:
    """Each fault against each role. The cases in CI have every fault and every role at least once."""
    parts = [(levels, role) for levels, roles in ROLES.items() for role in roles]
    assert len(parts) == len(FAULTS)
    return [
        pytest.param(fault, *part, marks=() if turn == place else LAB)
        for turn, fault in enumerate(FAULTS)
        for place, part in enumerate(parts)
    ]


@pytest.mark.parametrize(("fault", "levels", "role"), strikes())
def test_survivors_commit_and_nobody_is_lost(fault: str, levels: int, role: str) -> None:
    with memoised():
        took_s = run_virtual(_strike(fault, levels, role))
        if fault == "none" and role != "heir":
            assert took_s == pytest.approx(run_virtual(_unwatched_s(levels))), "the strike alone changes the round"


async def _warm(levels: int) -> tuple[Simulation, int]:
    """A swarm after its first rounds, and the number of its open round."""
    charter = make_charter(PEERS, chunk_elements=250, ceiling_s=15.0)
    reduce = msgspec.structs.replace(charter.reduce, levels=levels)
    sim = Simulation(msgspec.structs.replace(charter, reduce=reduce), seed=3)
    sim.training_s = lambda: 1.0
    for number in range(PEERS):
        await sim.start(number, dialable=number != UNDIALABLE, jurisdiction="JP" if number % 2 else "DE")
    await sim.until_round(WARM_ROUNDS)
    return sim, max(sim.committed(number) for number in sim.peers) + 1


async def _unwatched_s(levels: int) -> float:
    """The seconds of the same round without a `Strike`."""
    sim, opened = await _warm(levels)
    await sim.until_round(opened)
    await sim.finish()
    return max(_seconds_of(sim, number, opened) for number in sim.peers)


async def _strike(fault: str, levels: int, role: str) -> float:
    """Returns the seconds of the struck round."""
    sim, opened = await _warm(levels)
    deeds: list[asyncio.Task[None]] = []
    strike = Strike(sim, opened, role, fault, lambda victim: deeds.extend(_do(sim, fault, victim)))
    sim.network.on_frame = strike.on_frame
    async with asyncio.timeout(60):
        while strike.at_s is None:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.01)
    assert strike.victim is not None
    gone = {strike.dead_before} if fault == "none" else {strike.dead_before, strike.victim}
    survivors = [number for number in sim.peers if number not in gone]
    undisturbed_s = _undisturbed_s(sim)
    deadline_s = _deadline_s(sim, survivors, levels)
    await sim.until_round(opened, *survivors, within_s=60)
    took_s = max(_seconds_of(sim, number, opened) for number in survivors)
    deaths = _deaths(fault) + (strike.dead_before is not None)
    if fault.startswith(("slow", "freeze")):
        allowed_s = (2 + deaths) * undisturbed_s + deaths * deadline_s + _allowed_for_silence_s(sim, survivors)
    elif deaths:
        allowed_s = (1 + deaths) * undisturbed_s + deaths * deadline_s
    else:  # half of all rounds without a fault are slower than their median
        allowed_s = max(_seconds_of(sim, number, earlier) for number in sim.peers for earlier in range(1, opened))
    if deaths == _deaths(fault) == 1:
        assert all(_seconds_of(sim, number, opened) for number in survivors), "nobody was told of the round by others"
        allowed_s = 2 * undisturbed_s + max(context(sim, number).limit_s(Phase.REDUCE, 1) for number in survivors)
    assert took_s <= allowed_s, f"took {took_s:.3f} s, {allowed_s:.3f} s are allowed; undisturbed {undisturbed_s:.3f} s"
    sim.check()
    refused = {event.reason for peer in sim.peers.values() for event in peer.events_of(events.FrameRefused)}
    assert all("no hello and request within" in reason for reason in refused), refused  # of a frozen peer's streams
    for number in {strike.victim, strike.dead_before} - {None}:
        assert number is not None
        await _come_back(sim, number)
    await asyncio.gather(*deeds)
    await sim.finish()
    sim.check()
    return took_s


def _deaths(fault: str) -> int:
    return int(fault == "cancel" or fault.startswith("fail"))


def _do(sim: Simulation, fault: str, victim: int) -> list[asyncio.Task[None]]:
    """Lets a fault happen; a task if it takes time."""
    peer = sim.peers[victim]
    if fault.startswith("fail"):
        sim.kill(victim)
    elif fault.startswith("slow"):
        sim.network.slow(peer.id, SLOWER)
    elif fault.startswith("freeze"):
        sim.network.freeze(peer.id)
    elif fault == "cancel":
        return [asyncio.create_task(_leave(sim, peer))]
    return []


async def _leave(sim: Simulation, peer: SimPeer) -> None:
    """Ctrl+C: says goodbye, then stops."""
    assert peer.engine is not None
    await peer.engine.leave()
    sim.kill(peer.number)


def _seconds_of(sim: Simulation, number: int, round_number: int) -> float:
    """Seconds from a peer's update to its new base; 0 for a peer that heard of the round from others."""
    return max(
        (e.seconds for e in sim.peers[number].events_of(events.RoundCommitted) if e.round == round_number), default=0.0
    )


def _undisturbed_s(sim: Simulation) -> float:
    """Median seconds of the rounds before the fault, without the first."""
    return median(max(_seconds_of(sim, number, n) for number in sim.peers) for n in range(2, WARM_ROUNDS + 1))


def _deadline_s(sim: Simulation, survivors: list[int], levels: int) -> float:
    """The longest of the deadlines in force: that of a lane, or that of a second attempt's joins or votes."""
    contexts = [context(sim, number) for number in survivors]
    lane_s = max(ctx.limit_s(Phase.REDUCE, 1) for ctx in contexts) * (1 + 0.5 * levels)
    return max([lane_s, *(ctx.limit_s(phase, 2) for ctx in contexts for phase in (Phase.JOIN, Phase.VOTE))])


def _allowed_for_silence_s(sim: Simulation, survivors: list[int]) -> float:
    """Seconds that a live but silent peer may cost: the others may not take it for dead before its deadlines have
    passed.

    A second attempt's join, two reductions' deadlines (the silent peer's lanes, then its chunks anew), its vote, the
    leader's heartbeats that must be missed (4 s), two rounds of short questions (3 s each) to find the live peers, and
    the pauses after two failed attempts (2 s each at the longest: swarm.round.round).
    """
    contexts = [context(sim, number) for number in survivors]
    phases = (Phase.JOIN, Phase.REDUCE, Phase.VOTE)
    join_s, reduce_s, vote_s = (max(ctx.limit_s(phase, 2) for ctx in contexts) for phase in phases)
    return join_s + 4 * reduce_s + vote_s + 4.0 + 2 * 3.0 + 2 * 2.0


async def _come_back(sim: Simulation, victim: int) -> None:
    peer = sim.peers[victim]
    if not sim.is_alive(victim):
        await sim.start(victim, dialable=victim != UNDIALABLE, jurisdiction="JP" if victim % 2 else "DE")
    sim.network.slow(peer.id, 1.0)
    sim.network.thaw(peer.id)
    since = max(map(sim.committed, sim.peers))
    async with asyncio.timeout(COME_BACK_S):
        while not _is_in_a_roster(peer, since):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)


def _is_in_a_roster(peer: SimPeer, since: int) -> bool:
    mine = [event for event in peer.events_of(events.RoundCommitted) if event.round > since]
    return any(peer.id in event.peers for event in mine)
