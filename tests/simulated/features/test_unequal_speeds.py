"""Tests of peers with unequal speeds, using real engines and trainers that make tokens at their own pace.

Like the built-in trainer, each one makes sequences until no more fit into the round. A peer that is ten times slower
may cost at most 5 % of the swarm's tokens per second, and nobody may wait for more than 5 % of a round.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import mean

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.charter.manifest import Training
from swarm.clock import monotonic_s
from swarm.node.training.interface import Update
from swarm.node.training.round_length import another_step_fits
from swarm.storage.head import Head
from tests import simulation
from tests.long import LONG
from tests.simulation import Simulation, make_charter

PACE = 1000.0
SEQUENCE = 100
TARGET = 100_000
FIRST_STEPS = 100
WARM_UP = 3
ROUNDS = 9


@dataclass
class Span:
    """One round of one trainer, in virtual seconds."""

    round: int
    began_s: float
    ready_s: float
    tokens: int


class PacedTrainer:
    """Makes sequences one after the other, each in as long as this peer's pace takes."""

    def __init__(self, pace: float) -> None:
        self.pace = pace
        self.spans: list[Span] = []
        self.report: Callable[[int, float], None] = lambda tokens, pace: None
        self._head: Head | None = None
        self._seconds: float | None = None
        self._coming: asyncio.Future[Update] | None = None
        self._is_wanted = False
        self._task: asyncio.Task[None] | None = None
        self._tokens = 0
        self._began_s = self._based_s = 0.0

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        assert self._task is None or self._task.done()
        self._head = head.pin()
        self._seconds = seconds
        self._based_s = monotonic_s()
        self._is_wanted = False
        if not (keeps_steps and self._tokens):
            self._tokens = 0
            self._began_s = monotonic_s()
        coming = self._coming = asyncio.get_running_loop().create_future()
        if seconds == 0.0 or (self._tokens and self._is_due()):
            self._hand_over()
        else:
            self._task = asyncio.create_task(self._train())
        return coming

    async def _train(self) -> None:
        while self._coming is not None:
            await asyncio.sleep(SEQUENCE / self.pace)
            self._tokens += SEQUENCE
            self.report(self._tokens, self._tokens / (monotonic_s() - self._began_s))
            if self._coming is not None and (self._is_wanted or self._is_due()):
                self._hand_over()
                return

    def _is_due(self) -> bool:
        if self._seconds is None:
            return self._tokens >= FIRST_STEPS * SEQUENCE
        elapsed_s = monotonic_s() - self._based_s
        return not another_step_fits(elapsed_s=elapsed_s, step_s=SEQUENCE / self.pace, planned_s=self._seconds)

    def _hand_over(self) -> None:
        assert self._coming is not None
        assert self._head is not None
        self.spans.append(Span(self._head.round + 1, self._began_s, monotonic_s(), self._tokens))
        pace = self._tokens / max(monotonic_s() - self._began_s, 1e-9)
        update_N = self._head.base_N[:] * np.float32(0.1)
        self._coming.set_result(Update(update_N, self._tokens, pace, SEQUENCE / self.pace))
        self._tokens = 0

    async def release(self) -> None:
        self._coming = None
        if self._task is not None:
            await asyncio.wait([self._task])

    def finish(self) -> None:
        self._is_wanted = True

    def pause(self) -> None:
        self._coming = None

    def keep_training(self) -> None:
        """No trainer is cut off here."""

    async def score(self, base_N: np.ndarray) -> float | None:
        return None


@dataclass
class Play:
    """The results of a swarm of trainers with given paces."""

    sim: Simulation
    trainers: list[PacedTrainer]

    def seen(self, number: int, kind: type[events.Event]) -> list:
        return self.sim.peers[number].events_of(kind)


def play(paces: Sequence[float], training: Training, *, rounds: int = ROUNDS) -> Play:
    charter = msgspec.structs.replace(make_charter(len(paces)), training=training)
    trainers = [PacedTrainer(pace) for pace in paces]

    async def run() -> Simulation:
        sim = Simulation(charter, seed=2, rounds=rounds)
        for number in range(len(paces)):
            peer = await sim.start(number)
            assert peer.engine is not None
            trainers[number].report = peer.engine.progress
        await sim.until_round(rounds, within_s=20_000.0)
        await sim.finish()
        assert not sim.errors, sim.errors
        sim.check()
        return sim

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(simulation, "FakeTrainer", lambda number, _seconds: trainers[number])
        return Play(run_virtual(run()), trainers)


def pace_of(play: Play) -> float:
    """Tokens per second of the whole swarm, synchronisation included, once paces are known."""
    spans = [span for trainer in play.trainers for span in trainer.spans if WARM_UP < span.round < ROUNDS]
    began_s = min(span.began_s for span in spans)
    ended_s = min(span.began_s for trainer in play.trainers for span in trainer.spans if span.round == ROUNDS)
    return sum(span.tokens for span in spans) / (ended_s - began_s)


def idle_shares(play: Play) -> list[float]:
    """The share of a round that each peer waits for the last one, on average; then the worst single wait."""
    by_round: dict[int, list[Span]] = {}
    for trainer in play.trainers:
        for span in trainer.spans:
            if WARM_UP < span.round <= ROUNDS:
                by_round.setdefault(span.round, []).append(span)
    assert all(len(spans) == len(play.trainers) for spans in by_round.values())
    waits = [
        [(max(span.ready_s for span in spans) - own.ready_s) / (own.ready_s - own.began_s) for own in spans]
        for spans in by_round.values()
    ]
    return [*(mean(of_peer) for of_peer in zip(*waits, strict=True)), max(max(of_round) for of_round in waits)]


TOKENS = Training(target_tokens=TARGET)


@pytest.mark.parametrize("fast", [2, 5])
@LONG
def test_a_peer_ten_times_slower_costs_next_to_nothing_and_nobody_waits(fast: int) -> None:
    without = pace_of(play([PACE] * fast, TOKENS))
    unequal = play([PACE] * fast + [PACE / 10], TOKENS)
    assert pace_of(unequal) >= 0.95 * without
    assert pace_of(unequal) >= 0.95 * (fast * PACE + PACE / 10)  # the slow one's own tokens count as well
    assert max(idle_shares(unequal)) <= 0.05
    for number in range(1, ROUNDS + 1):
        decided = unequal.sim.decided(0, number)
        assert len(decided.roster.peers) == fast + 1  # and it is counted in every round
    slow = unequal.trainers[-1].spans
    quick = unequal.trainers[0].spans
    assert all(8 <= q.tokens / s.tokens <= 12 for q, s in zip(quick[WARM_UP:], slow[WARM_UP:], strict=True))


def test_without_a_token_target_everybody_waits_for_the_slowest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the rule a swarm must miss those limits, which shows that the measurements work."""
    monkeypatch.setitem(play.__globals__, "FIRST_STEPS", 20)
    unequal = play([PACE, PACE, PACE / 10], Training())
    assert max(waits_of_fast(unequal)) > 0.05
    assert pace_of(unequal) < 0.95 * 2 * PACE


@LONG
def test_rounds_meet_the_swarms_target_whoever_is_in_it() -> None:
    unequal = play([PACE, PACE / 3, PACE / 10], TOKENS)
    for number in range(WARM_UP, ROUNDS + 1):
        made = sum(span.tokens for trainer in unequal.trainers for span in trainer.spans if span.round == number)
        assert TARGET * 0.97 <= made <= TARGET * 1.03
    (*_, planned) = unequal.seen(0, events.RoundPlanned)
    assert planned.seconds == pytest.approx(TARGET / (PACE * (1 + 1 / 3 + 1 / 10)), rel=0.03)
    assert unequal.seen(0, events.RoundPlanned) == unequal.seen(1, events.RoundPlanned)
    assert unequal.seen(0, events.RoundPlanned) == unequal.seen(2, events.RoundPlanned)


def test_slow_peer_ends_its_first_round_early_once_half_of_the_peers_are_ready() -> None:
    """No pace is known yet: the fast peers make their inner steps, and the slow peer ends its own soon after."""
    unequal = play([PACE, PACE, PACE / 100], TOKENS, rounds=2)
    first = [trainer.spans[0] for trainer in unequal.trainers]
    assert first[2].tokens < FIRST_STEPS * SEQUENCE / 2
    fast_s = first[0].ready_s - first[0].began_s
    assert first[2].ready_s - first[2].began_s < fast_s + 1.0 + 2 * SEQUENCE / (PACE / 100)


def test_weights_follow_the_tokens_where_the_charter_says_so() -> None:
    charter_weights = simulation.Weights(policy="tokens", cap_percent=100)
    made = simulation.make_charter
    patch = pytest.MonkeyPatch()
    with patch.context():
        patch.setitem(
            play.__globals__, "make_charter", lambda n: msgspec.structs.replace(made(n), weights=charter_weights)
        )
        unequal = play([PACE, PACE / 10], TOKENS)
    decided = unequal.sim.decided(0, ROUNDS)
    weights = [decided.roster.weights[decided.roster.index[unequal.sim.peers[n].id]] for n in range(2)]
    tokens = [trainer.spans[-1].tokens for trainer in unequal.trainers]
    assert weights[0] / weights[1] == tokens[0] / tokens[1]


@pytest.mark.parametrize("late", ["carry", "drop"])
@LONG
def test_late_updates_are_carried_or_dropped_as_the_charter_says(late: str) -> None:
    training = msgspec.structs.replace(TOKENS, late=late)
    unequal = play([PACE, PACE, PACE / 900], training)  # one of its sequences takes 90 s, a round 50 s
    events_late = unequal.seen(2, events.UpdateLate)
    assert events_late
    slow = unequal.sim.peers[2].id
    counted = [event.round for event in unequal.seen(0, events.RoundCommitted) if slow in event.contributors]
    if late == "drop":
        assert not any(event.kept for event in events_late)
        assert not counted
    else:
        kept = [event.round for event in events_late if event.kept]
        assert kept
        assert set(counted) <= {number + 1 for number in kept}
        assert len(counted) >= 2


@pytest.mark.parametrize(("late", "has_auxiliary"), [("carry", False), ("drop", True)])
@LONG
def test_newcomer_that_gets_every_base_late_joins_the_roster_and_displaces_nobody(
    late: str, has_auxiliary: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Outside the roster it fetches each result after the commit, so its planned steps would always end too late."""
    trainers = [PacedTrainer(PACE) for _ in range(4)]
    monkeypatch.setattr(simulation, "FakeTrainer", lambda number, _seconds: trainers[number])

    async def main() -> None:
        training = msgspec.structs.replace(TOKENS, late=late)
        link = Link(min_latency_s=0.1, max_latency_s=0.1)
        sim = Simulation(msgspec.structs.replace(make_charter(3), training=training), link=link)
        for number in range(3):
            await sim.start(number, trains=number > 0 or not has_auxiliary)
        await sim.until_round(2)
        await asyncio.sleep(20.0)
        newcomer = await sim.start(3, dialable=False)
        sim.network.slow(newcomer.id, 4.0)
        await sim.until_round(10, within_s=2000.0)
        await sim.finish()
        sim.check()
        rounds = sim.peers[1].events_of(events.RoundCommitted)
        assert all({sim.peers[1].id, sim.peers[2].id} <= set(event.contributors) for event in rounds)
        assert all(newcomer.id in event.peers for event in rounds if event.round >= 4)
        assert newcomer.id in rounds[-1].contributors
        assert min(span.tokens for span in trainers[3].spans[-3:]) > TARGET / 5

    run_virtual(main())


def waits_of_fast(play: Play) -> list[float]:
    """The share of each round in which the two fast peers do not train."""
    shares: list[float] = []
    for number in range(2):
        began_s = [span.began_s for span in play.trainers[number].spans]
        for span, following_s in zip(play.trainers[number].spans[WARM_UP + 2 :], began_s[WARM_UP + 3 :], strict=False):
            shares.append((following_s - span.ready_s) / (following_s - span.began_s))
    return shares
