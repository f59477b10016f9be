"""Tests of peers with unequal speeds, using real engines and trainers that make tokens at their own pace.

With `target_tokens`, the swarm plans each round's duration so that all peers together make that many tokens. Like the
built-in trainer, each one makes sequences until no more fit into the round. A peer that is ten times slower may cost at
most 5 % of the swarm's tokens per second, and nobody may wait for more than 5 % of a round.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.charter.manifest import Training, Weights
from swarm.clock import monotonic_s
from swarm.node.training.interface import Update
from swarm.node.training.round_length import another_step_fits
from swarm.storage.head import Head
from tests import simulation
from tests.legacy_charters import legacy_charter
from tests.long import LONG, lab_after
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulation import Simulation

FAST = 2500.0
"""The tokens per second of a fast peer."""
SEQUENCE_TOKENS = 100
TARGET_TOKENS = 100_000
WITH_TARGET = Training(target_tokens=TARGET_TOKENS)
INNER_STEPS = 100
"""The sequences that a trainer makes in a round without a planned duration."""
WARM_UP_ROUNDS = 3
"""After these, the swarm knows its peers' paces."""
ROUNDS = 9


@dataclass
class Work:
    """One trainer's work on one update, in virtual seconds."""

    round: int
    began_s: float
    ready_s: float
    tokens: int

    @property
    def duration_s(self) -> float:
        return self.ready_s - self.began_s


class PacedTrainer:
    """Makes one sequence after another at a fixed pace. Its node calls the public methods, as on a real trainer."""

    def __init__(self, tokens_per_s: float, inner_steps: int = INNER_STEPS) -> None:
        self.history: list[Work] = []
        self.report_progress: Callable[[int, float], None] = lambda tokens, tokens_per_s: None
        self._step_s = SEQUENCE_TOKENS / tokens_per_s
        self._inner_steps = inner_steps
        self._head: Head | None = None
        self._head_arrived_s = 0.0
        self._planned_s: float | None = None
        self._update: asyncio.Future[Update] | None = None
        self._should_finish = False
        self._task: asyncio.Task[None] | None = None
        self._tokens = 0
        self._began_s = 0.0

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        """Train on a new head for `seconds`. With `keeps_steps`, the steps of a missed round count too."""
        assert self._task is None or self._task.done()
        self._head = head.pin()
        self._head_arrived_s = monotonic_s()
        self._planned_s = seconds
        self._should_finish = False
        if not (keeps_steps and self._tokens):
            self._tokens = 0
            self._began_s = monotonic_s()

        self._update = asyncio.get_running_loop().create_future()
        if seconds == 0.0 or (self._tokens and self._is_due()):
            self._hand_over()
        else:
            self._task = asyncio.create_task(self._train())
        return self._update

    async def release(self) -> None:
        self._update = None
        if self._task is not None:
            await asyncio.wait([self._task])

    def finish(self) -> None:
        self._should_finish = True

    def pause(self) -> None:
        self._update = None

    def keep_training(self) -> None:
        """No trainer is cut off from its swarm here."""

    async def score(self, base_N: np.ndarray) -> float | None:
        return None

    async def _train(self) -> None:
        while self._update is not None:
            await asyncio.sleep(self._step_s)
            self._tokens += SEQUENCE_TOKENS
            self.report_progress(self._tokens, self._tokens / (monotonic_s() - self._began_s))
            if self._update is not None and (self._should_finish or self._is_due()):
                self._hand_over()
                return

    def _is_due(self) -> bool:
        if self._planned_s is None:
            return self._tokens >= self._inner_steps * SEQUENCE_TOKENS
        elapsed_s = monotonic_s() - self._head_arrived_s
        return not another_step_fits(elapsed_s=elapsed_s, step_s=self._step_s, planned_s=self._planned_s)

    def _hand_over(self) -> None:
        assert self._update is not None
        assert self._head is not None
        work = Work(self._head.round + 1, self._began_s, monotonic_s(), self._tokens)
        self.history.append(work)
        tokens_per_s = work.tokens / max(work.duration_s, 1e-9)
        self._update.set_result(Update(self._head.base_N[:] * np.float32(0.1), work.tokens, tokens_per_s, self._step_s))
        self._tokens = 0


@dataclass
class FinishedRun:
    sim: Simulation
    trainers: list[PacedTrainer]

    def work_in(self, round_number: int) -> list[Work]:
        all_work = itertools.chain.from_iterable(trainer.history for trainer in self.trainers)
        return [work for work in all_work if work.round == round_number]

    def tokens_in(self, round_number: int) -> int:
        return sum(work.tokens for work in self.work_in(round_number))

    def tokens_per_s(self) -> float:
        """Return the whole swarm's pace after the warm-up, including the time for averaging."""
        rounds = range(WARM_UP_ROUNDS + 1, ROUNDS)
        began_s = min(work.began_s for work in self.work_in(rounds.start))
        ended_s = min(work.began_s for work in self.work_in(rounds.stop))
        return sum(self.tokens_in(round_number) for round_number in rounds) / (ended_s - began_s)


def run_swarm(
    paces: Sequence[float],
    training: Training = WITH_TARGET,
    *,
    rounds: int = ROUNDS,
    inner_steps: int = INNER_STEPS,
    weights: Weights | None = None,
) -> FinishedRun:
    """Run one peer for each pace, in tokens per second, and check the simulation's invariants."""
    charter = legacy_charter(genesis=len(paces), elements=ONE_CHUNK)
    charter = msgspec.structs.replace(charter, training=training, weights=weights or charter.weights)
    trainers = [PacedTrainer(pace, inner_steps) for pace in paces]
    sim = Simulation(charter, seed=2, rounds=rounds)

    async def main() -> None:
        for number, trainer in enumerate(trainers):
            peer = await sim.start(number)
            assert peer.engine is not None
            trainer.report_progress = peer.engine.progress
        await sim.until_round(rounds, within_s=20_000.0)
        await sim.finish()
        assert not sim.errors, sim.errors
        sim.check()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(simulation, "FakeTrainer", lambda number, _seconds: trainers[number])
        run_virtual(main())
    return FinishedRun(sim, trainers)


@pytest.mark.parametrize("fast_peers", lab_after(1, [2, 5]))
@LONG
def test_a_peer_ten_times_slower_costs_next_to_nothing_and_nobody_waits(fast_peers: int) -> None:
    paces = [FAST] * fast_peers + [FAST / 10]

    run = run_swarm(paces)

    assert run.tokens_per_s() >= 0.95 * run_swarm([FAST] * fast_peers).tokens_per_s()
    assert run.tokens_per_s() >= 0.95 * sum(paces)
    for round_number in range(1, ROUNDS + 1):
        assert len(run.sim.decided(0, round_number).roster.peers) == len(paces)

    for round_number in range(WARM_UP_ROUNDS + 1, ROUNDS + 1):
        all_work = run.work_in(round_number)
        assert len(all_work) == len(paces)
        last_ready_s = max(work.ready_s for work in all_work)
        assert all(last_ready_s - work.ready_s <= 0.05 * work.duration_s for work in all_work)

    fast_history = run.trainers[0].history[WARM_UP_ROUNDS:]
    slow_history = run.trainers[-1].history[WARM_UP_ROUNDS:]
    assert all(8 <= fast.tokens / slow.tokens <= 12 for fast, slow in zip(fast_history, slow_history, strict=True))


def test_without_a_token_target_everybody_waits_for_the_slowest() -> None:
    """Such a swarm must miss the limits of the test above, which shows that they are not met by any swarm."""
    run = run_swarm([FAST, FAST, FAST / 10], Training(), inner_steps=20)

    idle_shares = []
    for fast_trainer in run.trainers[:2]:
        for work, next_work in pairwise(fast_trainer.history[WARM_UP_ROUNDS + 2 :]):
            idle_shares.append((next_work.began_s - work.ready_s) / (next_work.began_s - work.began_s))
    assert max(idle_shares) > 0.05
    assert run.tokens_per_s() < 0.95 * 2 * FAST


@LONG
def test_rounds_meet_the_swarms_target_whoever_is_in_it() -> None:
    paces = [FAST, FAST / 3, FAST / 10]

    run = run_swarm(paces)

    for round_number in range(WARM_UP_ROUNDS, ROUNDS + 1):
        assert run.tokens_in(round_number) == pytest.approx(TARGET_TOKENS, rel=0.03)
    plans = run.sim.peers[0].events_of(events.RoundPlanned)
    assert plans[-1].seconds == pytest.approx(TARGET_TOKENS / sum(paces), rel=0.03)
    assert all(peer.events_of(events.RoundPlanned) == plans for peer in run.sim.peers.values())


def test_slow_peer_ends_its_first_round_early_once_half_of_the_peers_are_ready() -> None:
    """No pace is known yet: the fast peers make their inner steps, and the slow peer ends its own soon after."""
    slow_pace = FAST / 100

    run = run_swarm([FAST, FAST, slow_pace], rounds=2)

    fast_work = run.trainers[0].history[0]
    slow_work = run.trainers[2].history[0]
    slow_step_s = SEQUENCE_TOKENS / slow_pace
    assert slow_work.tokens < INNER_STEPS * SEQUENCE_TOKENS / 2
    assert slow_work.duration_s < fast_work.duration_s + 1.0 + 2 * slow_step_s


def test_weights_follow_the_tokens_where_the_charter_says_so() -> None:
    run = run_swarm([FAST, FAST / 10], weights=Weights(policy="tokens", cap_percent=100))

    roster = run.sim.decided(0, ROUNDS).roster
    fast_weight, slow_weight = (roster.weights[roster.index[peer.id]] for peer in run.sim.peers.values())
    fast_tokens, slow_tokens = (trainer.history[-1].tokens for trainer in run.trainers)
    assert fast_weight / slow_weight == fast_tokens / slow_tokens


@pytest.mark.parametrize("late", ["carry", "drop"])
@LONG
def test_late_updates_are_carried_or_dropped_as_the_charter_says(late: str) -> None:
    """One sequence of the slow peer takes 36 s, and a round only 20 s."""
    run = run_swarm([FAST, FAST, FAST / 900], msgspec.structs.replace(WITH_TARGET, late=late))

    slow_peer = run.sim.peers[2]
    late_updates = slow_peer.events_of(events.UpdateLate)
    carried_into_rounds = {event.round + 1 for event in late_updates if event.kept}
    all_rounds = run.sim.peers[0].events_of(events.RoundCommitted)
    counted_in_rounds = {event.round for event in all_rounds if slow_peer.id in event.contributors}
    assert late_updates
    if late == "drop":
        assert not carried_into_rounds
        assert not counted_in_rounds
    else:
        assert len(counted_in_rounds) >= 2
        assert counted_in_rounds <= carried_into_rounds


@pytest.mark.parametrize(("late", "peer_0_trains"), [("carry", True), ("drop", False)])
@LONG
def test_newcomer_that_gets_every_base_late_joins_the_roster_and_displaces_nobody(
    late: str, peer_0_trains: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Outside the roster it fetches each result after the commit, so its planned steps would always end too late."""
    trainers = [PacedTrainer(FAST) for _ in range(4)]
    monkeypatch.setattr(simulation, "FakeTrainer", lambda number, _seconds: trainers[number])

    async def main() -> None:
        training = msgspec.structs.replace(WITH_TARGET, late=late)
        link = Link(min_latency_s=0.1, max_latency_s=0.1)
        sim = Simulation(
            msgspec.structs.replace(legacy_charter(genesis=3, elements=ONE_CHUNK), training=training), link=link
        )
        await sim.start(0, trains=peer_0_trains)
        established = [await sim.start(1), await sim.start(2)]
        await sim.until_round(2)
        await asyncio.sleep(8.0)

        newcomer = await sim.start(3, dialable=False)
        sim.network.slow(newcomer.id, 4.0)
        await sim.until_round(10, within_s=2000.0)
        await sim.finish()
        sim.check()

        all_rounds = established[0].events_of(events.RoundCommitted)
        for peer in established:
            assert all(peer.id in event.contributors for event in all_rounds)
        assert all(newcomer.id in event.peers for event in all_rounds if event.round >= 4)
        assert newcomer.id in all_rounds[-1].contributors
        assert min(work.tokens for work in trainers[newcomer.number].history[-3:]) > TARGET_TOKENS / 5

    run_virtual(main())
