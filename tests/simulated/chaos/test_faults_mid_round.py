"""Tests the seven faults of hivemind's averaging test, and freezes, against each role in the middle of a round.

A peer's role is its place in that round's all-reduce: a sender that owns no chunks, an owner, the leader, or the "heir"
that takes over from an owner that has just died. With two levels, a region's owner sums its region's updates, and the
root's owner merges those sums into the result.

The survivors must commit the same round. With one death, that takes at most twice the time of an undisturbed round
plus one reduce deadline. Slow peers, and dead ones that come back, must be in a roster again a few rounds later.
"""

import asyncio
from dataclasses import dataclass
from statistics import median

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.reduce.plan import ReducePlan
from swarm.round.context import Context
from swarm.round.timing.deadlines import Phase
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB
from tests.simulated.swarm_helpers import (
    finish_and_check,
    frame_kind,
    latest_round,
    number_of,
    refusal_reasons,
    round_context,
    swarm_events,
    wait_until,
)
from tests.simulation import REGIONS, Simulation

PEERS = 6
UNDIALABLE = 5
"""This peer can own no chunks, so it plays the sender."""
WARM_ROUNDS = 5
"""Rounds before the fault, from which the peers learn their deadlines."""
SLOWDOWN = 2000.0
"""On a link that is this many times slower, a frame takes seconds."""
COME_BACK_S = 120.0
"""How long a victim may take to be in a roster again. A slow peer's old frames are still on their way at first."""
ROLES_BY_LEVELS = {
    1: ("sender", "owner", "leader", "heir"),
    2: ("sender", "region owner", "root owner", "leader", "heir"),
}


@dataclass(frozen=True)
class Fault:
    """A fault that strikes its victim at its `nth` frame of the given kinds."""

    effect: str
    frame_kinds: tuple[str, ...]
    nth: int


MEANS = ("ChunkResult", "Sum")
FAULTS = {
    "none": Fault("none", ("OpenReduce",), nth=1),
    "fail_before": Fault("kill", ("OpenReduce",), nth=1),
    "fail_sending": Fault("kill", ("Part",), nth=2),
    "slow_sending": Fault("slow", ("Part",), nth=1),
    "fail_reducing": Fault("kill", MEANS, nth=2),
    "slow_reducing": Fault("slow", MEANS, nth=1),
    "cancel": Fault("leave", ("Part",), nth=2),
    "freeze_sending": Fault("freeze", ("Part",), nth=2),
    "freeze_reducing": Fault("freeze", MEANS, nth=1),
}


class FaultInjector:
    """Watches the frames of the open round, finds the peer that plays a role, and strikes it at the right frame."""

    def __init__(self, sim: Simulation, fault: Fault, role: str) -> None:
        self.round = latest_round(sim) + 1
        self.victim: int | None = None
        self.dead_owner: int | None = None
        """The owner that is killed first, if the victim is its heir."""
        self.has_struck = False
        self.leaving: asyncio.Task[None] | None = None
        self._sim = sim
        self._fault = fault
        self._role = role
        self._frames_left = fault.nth

    def on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        if self.has_struck:
            return
        kind = frame_kind(frame)
        if self.victim is None and kind == "OpenReduce":
            ctx = round_context(self._sim, number_of(self._sim, source))
            if ctx.round == self.round:
                self._choose_victim(ctx)

        if self.victim is not None and self._counts(kind, source, target, self._sim.peers[self.victim].id):
            self._frames_left -= 1
            if self._frames_left == 0:
                self.has_struck = True
                self._strike(self.victim)

    def _choose_victim(self, ctx: Context) -> None:
        """Find the peer with the role, in the plan of the all-reduce that has just begun."""
        if self._role == "sender":
            self.victim = UNDIALABLE
            return
        reduction = ctx.aggregator.reduction
        assert reduction is not None
        roster = reduction.roster
        indices = assign_roles(reduction.plan, roster.index[roster.ballot.leader], ctx.run.grid.chunks)
        if self._role == "heir":
            self.dead_owner = number_of(self._sim, roster.peers[indices["root owner"]])
            self._sim.kill(self.dead_owner)
        self.victim = number_of(self._sim, roster.peers[indices[self._role]])

    def _counts(self, kind: str, source: PeerId, target: PeerId, victim_id: PeerId) -> bool:
        """Return whether a frame is one of those that lead up to the fault."""
        kinds = self._fault.frame_kinds
        if self._role == "sender" and kinds == MEANS:
            # A sender computes no means, so it is struck when they come to it.
            return kind in kinds and target == victim_id
        if self._role == "heir":
            if "Part" in kinds:
                kinds = (*kinds, "Sum")  # its parts may all have gone out before it took over
            return kind in kinds and source == victim_id and self._has_taken_over(victim_id)
        return kind in kinds and source == victim_id

    def _has_taken_over(self, heir_id: PeerId) -> bool:
        return any(event.owner == heir_id for event in swarm_events(self._sim, events.ChunkTakenOver))

    def _strike(self, victim: int) -> None:
        sim = self._sim
        match self._fault.effect:
            case "kill":
                sim.kill(victim)
            case "slow":
                sim.network.slow(sim.peers[victim].id, SLOWDOWN)
            case "freeze":
                sim.network.freeze(sim.peers[victim].id)
            case "leave":
                self.leaving = asyncio.create_task(self._leave(victim))

    async def _leave(self, victim: int) -> None:
        engine = self._sim.peers[victim].engine
        assert engine is not None
        await engine.leave()
        self._sim.kill(victim)


def assign_roles(plan: ReducePlan, leader: int, chunks: int) -> dict[str, int]:
    """Return a roster index for each role except the sender. Only the role "leader" gets the leader's index."""
    indices = {"leader": leader}
    for chunk in range(chunks):
        root_owner = plan.owner(plan.root, chunk, set())
        assert root_owner is not None
        heir = plan.owner(plan.root, chunk, {root_owner})
        if "heir" not in indices and heir is not None and leader not in (root_owner, heir):
            indices |= {"root owner": root_owner, "owner": root_owner, "heir": heir}
        for region in plan.root.children:
            region_owner = plan.owner(region, chunk, set())
            if region_owner is not None and region_owner not in (root_owner, leader):
                indices.setdefault("region owner", region_owner)
    return indices


def make_cases() -> list[object]:
    """Pair each fault with each role. CI runs only the i-th fault with the i-th role, which covers all of both."""
    roles = []
    for levels, names in ROLES_BY_LEVELS.items():
        roles += [(levels, name) for name in names]
    assert len(roles) == len(FAULTS)

    cases = []
    for fault_index, fault_name in enumerate(FAULTS):
        for role_index, (levels, role) in enumerate(roles):
            marks = [] if fault_index == role_index else [LAB]
            cases.append(pytest.param(fault_name, levels, role, marks=marks))
    return cases


@pytest.mark.parametrize(("fault_name", "levels", "role"), make_cases())
def test_survivors_commit_and_nobody_is_lost(fault_name: str, levels: int, role: str) -> None:
    round_s = run_virtual(run_and_check_fault(FAULTS[fault_name], levels, role))

    if fault_name == "none" and role != "heir":
        assert round_s == pytest.approx(run_virtual(time_unwatched_round(levels))), "watching alone changes the round"


async def run_and_check_fault(fault: Fault, levels: int, role: str) -> float:
    """Let a fault strike in one round, check the swarm's reaction, and return how long that round took."""
    sim = await start_warm_swarm(levels)
    injector = FaultInjector(sim, fault, role)
    sim.network.on_frame = injector.on_frame
    await wait_until(lambda: injector.has_struck, every_s=0.01, within_s=60)

    # The survivors commit the round in time.
    absent = {injector.dead_owner} if fault.effect == "none" else {injector.dead_owner, injector.victim}
    survivors = [number for number in sim.peers if number not in absent]
    deadline_s = longest_deadline_s(sim, survivors, levels)
    await sim.until_round(injector.round, *survivors, within_s=60)
    times_s = [round_time_s(sim, number, injector.round) for number in survivors]

    victim_died = fault.effect in ("kill", "leave")
    dead_owners = 0 if injector.dead_owner is None else 1
    deaths = dead_owners + 1 if victim_died else dead_owners
    usual_s = median(slowest_round_time_s(sim, number) for number in range(2, WARM_ROUNDS + 1))
    if fault.effect in ("slow", "freeze"):
        allowed_s = (2 + deaths) * usual_s + deaths * deadline_s + max_cost_of_silence_s(sim, survivors)
    elif victim_died and deaths == 1:
        assert all(times_s), "every survivor took part, instead of learning of the round from others"
        allowed_s = 2 * usual_s + phase_deadline_s(sim, survivors, Phase.REDUCE, attempt=1)
    elif deaths:
        allowed_s = (1 + deaths) * usual_s + deaths * deadline_s
    else:
        # The median would not do, since half of all undisturbed rounds are slower.
        allowed_s = max(slowest_round_time_s(sim, number) for number in range(1, injector.round))
    assert max(times_s) <= allowed_s, f"an undisturbed round takes {usual_s:.3f} s"
    sim.check()
    for reason in refusal_reasons(sim):
        assert "no hello and request within" in reason, "only a frozen peer's silent streams may be refused"

    # The struck peers come back.
    for number in {injector.victim, injector.dead_owner}:
        if number is not None:
            await restore_and_wait_for_roster(sim, number)
    if injector.leaving is not None:
        await injector.leaving
    await finish_and_check(sim)
    return max(times_s)


async def time_unwatched_round(levels: int) -> float:
    """Return how long the same round takes without a `FaultInjector`."""
    sim = await start_warm_swarm(levels)
    open_round = latest_round(sim) + 1
    await sim.until_round(open_round)
    await sim.finish()
    return slowest_round_time_s(sim, open_round)


async def start_peer(sim: Simulation, number: int) -> None:
    await sim.start(number, dialable=number != UNDIALABLE, jurisdiction="JP" if number % 2 else "DE")


async def start_warm_swarm(levels: int) -> Simulation:
    charter = consortium_charter(PEERS, chunk_elements=512, ceiling_s=15.0, regions=REGIONS, min_contributors=1)
    sim = Simulation(change_charter(charter, reduce={"levels": levels}), seed=3)
    sim.training_s = lambda: 1.0
    for number in range(PEERS):
        await start_peer(sim, number)
    await sim.until_round(WARM_ROUNDS)
    return sim


async def restore_and_wait_for_roster(sim: Simulation, number: int) -> None:
    """Undo any fault of a peer, and wait until it has committed a round with itself in the roster."""
    peer = sim.peers[number]
    if not sim.is_alive(number):
        await start_peer(sim, number)
    sim.network.slow(peer.id, 1.0)
    sim.network.thaw(peer.id)
    restored_after = latest_round(sim)

    def is_back() -> bool:
        commits = peer.events_of(events.RoundCommitted)
        return any(commit.round > restored_after and peer.id in commit.peers for commit in commits)

    await wait_until(is_back, within_s=COME_BACK_S)


def round_time_s(sim: Simulation, number: int, round_number: int) -> float:
    """Return the time from a peer's update to its new base, or 0 if it learnt of the round from others."""
    commits = sim.peers[number].events_of(events.RoundCommitted)
    return max((commit.seconds for commit in commits if commit.round == round_number), default=0.0)


def slowest_round_time_s(sim: Simulation, round_number: int) -> float:
    return max(round_time_s(sim, number, round_number) for number in sim.peers)


def phase_deadline_s(sim: Simulation, peers: list[int], phase: Phase, attempt: int) -> float:
    return max(round_context(sim, number).limit_s(phase, attempt) for number in peers)


def longest_deadline_s(sim: Simulation, survivors: list[int], levels: int) -> float:
    """Return the longest deadline in force: for an owner's results, or for a second attempt's joins or votes."""
    results_s = phase_deadline_s(sim, survivors, Phase.REDUCE, attempt=1) * (1 + 0.5 * levels)
    join_s = phase_deadline_s(sim, survivors, Phase.JOIN, attempt=2)
    vote_s = phase_deadline_s(sim, survivors, Phase.VOTE, attempt=2)
    return max(results_s, join_s, vote_s)


def max_cost_of_silence_s(sim: Simulation, survivors: list[int]) -> float:
    """Return what a live but silent peer may cost, since nobody may give it up before its deadlines have passed."""
    join_s = phase_deadline_s(sim, survivors, Phase.JOIN, attempt=2)
    # There are two all-reduces, and each may wait for the silent peer's parts and then for its chunks.
    reduce_s = 4 * phase_deadline_s(sim, survivors, Phase.REDUCE, attempt=2)
    vote_s = phase_deadline_s(sim, survivors, Phase.VOTE, attempt=2)
    missed_heartbeats_s = 4.0
    polls_for_live_peers_s = 2 * 3.0
    pauses_after_failed_attempts_s = 2 * 2.0
    return join_s + reduce_s + vote_s + missed_heartbeats_s + polls_for_live_peers_s + pauses_after_failed_attempts_s
