"""Tests that under faults no inner step is in two committed means, and that every lost step is reported.

Step i of a trainer adds 1 to element i of its updates. The tests note the updates offered to each attempt, and the
records show which of them were counted.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import Link, run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.charter import needs
from swarm.charter.manifest import Training
from swarm.node.training.interface import Update
from swarm.round import shared_steps
from swarm.storage import write_budget
from swarm.storage.head import Head
from swarm.vector.grid import Fragments
from tests.long import LONG, lab_after
from tests.simulated.chaos.interrupt import interrupt
from tests.simulation import ELEMENTS, Simulation, make_charter, peer_identity, with_timed_rounds

PEERS = 4
PLANNED = 5
"""Inner steps a round."""
STEP_TOKENS = 100
WAYS = [(True, 1), (False, 1), (True, 3), (False, 3)]
"""Whether trainers wait for rounds, and the number of fragments."""
IDS = tuple(peer_identity(number).peer_id for number in range(PEERS))


class SteppingTrainer:
    """A trainer that steps for ever, or until it has handed over an update. After a restart it begins at another
    element.
    """

    begun: dict[int, int]
    waits: bool
    fragments: Fragments

    def __init__(self, number: int, seconds: Callable[[], float]) -> None:
        self._number = number
        self._seconds = seconds
        self._made_N = np.zeros(ELEMENTS, np.float32)
        self._coming: asyncio.Future[Update] | None = None
        self._goes_on = asyncio.Event()
        self._between = asyncio.Event()
        self._steps = self._round = 0
        self._stepping = asyncio.create_task(self._step())

    async def _step(self) -> None:
        while True:
            await self._goes_on.wait()
            self._between.clear()
            await asyncio.sleep(self._seconds())
            self._made_N[self.begun[self._number]] += 1
            self.begun[self._number] += 1
            self._steps += 1
            self._between.set()
            self._look()

    def _look(self, least: int = PLANNED) -> None:
        if self._coming is not None and self._steps >= least:
            made_N = np.zeros(ELEMENTS, np.float32)
            for there, here in self.fragments.chunk_slices(self.fragments.of_round(self._round)):
                made_N[here] = self._made_N[there]
                self._made_N[there] = 0
            coming = self._coming
            self._coming = None
            coming.set_result(Update(made_N, STEP_TOKENS * self._steps))
            self._steps = 0
            if self.waits:
                self._goes_on.clear()

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        if not keeps_steps:
            self._made_N[:] = self._steps = 0
        coming = self._coming = asyncio.get_running_loop().create_future()
        self._round = head.round + 1
        self._goes_on.set()
        self._look(0 if seconds == 0.0 else PLANNED)
        return coming

    async def release(self) -> None:
        if self._coming is not None:
            self._coming = None
            await self._between.wait()

    def pause(self) -> None:
        self._coming = None
        self._goes_on.clear()

    def keep_training(self) -> None:
        self._goes_on.set()

    def finish(self) -> None:
        self._look(1)

    async def score(self, base_N: np.ndarray) -> float | None:
        return None


class Given:
    """Updates that peers have given to each attempt, by round and ballot."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._given: dict[tuple[Any, ...], np.ndarray] = {}
        begin = shared_steps.begin_reduction

        async def begin_and_note(ctx: Any, roster: Any, offer: Any, form_s: float) -> Any:
            if offer is not None:
                self._given[ctx.me, roster.round, roster.ballot] = offer.x_N.copy()
            return await begin(ctx, roster, offer, form_s=form_s)

        for module in ("swarm.round.lead", "swarm.round.follow"):
            monkeypatch.setattr(f"{module}.begin_reduction", begin_and_note)

    def counted(self, sim: Simulation, number: int, rounds: int) -> np.ndarray:
        """How often each step of a peer is in a committed mean, [N]."""
        total_N = np.zeros(ELEMENTS, np.float32)
        for at in range(1, rounds + 1):
            decided = sim.decided(1, at)
            participant = decided.roster.index.get(IDS[number])
            fragments = sim.run_info.fragments
            places = list(fragments.chunk_slices(fragments.of_round(at)))
            for chunk, bitmap in enumerate(decided.value.contributors):
                if participant in decided.roster.contributors(bitmap):
                    there, here = places[chunk]
                    total_N[there] += self._given[IDS[number], at, decided.roster.ballot][here]
        assert np.abs(total_N - np.rint(total_N)).max() < 0.1, "residuals are kept in int8"
        return np.rint(total_N)


async def swarm(way: tuple[bool, int], seed: int, monkeypatch: pytest.MonkeyPatch, round_s: float = 0.0) -> Simulation:
    waits, count = way
    charter = make_charter(PEERS, codec="float32", chunk_elements=128, ceiling_s=6.0)
    training = Training(inner_steps=PLANNED * count, waits=waits, fragments=count)
    charter = needs.with_needs(msgspec.structs.replace(charter, training=training))
    if round_s:  # with a fixed outer rate no peer scales its steps, so that they can be counted
        charter = msgspec.structs.replace(with_timed_rounds(charter, round_s, kind="majority"), outer=charter.outer)
    sim = Simulation(charter, seed=seed, link=Link())
    monkeypatch.setattr(SteppingTrainer, "waits", waits, raising=False)
    monkeypatch.setattr(SteppingTrainer, "fragments", sim.run_info.fragments, raising=False)
    for number in range(PEERS):
        await sim.start(number, training_s=lambda: sim.random.uniform(0.1, 0.3))
    return sim


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> Given:
    monkeypatch.setattr("tests.simulation.FakeTrainer", SteppingTrainer)
    monkeypatch.setattr(SteppingTrainer, "begun", dict.fromkeys(range(PEERS), 0), raising=False)
    return Given(monkeypatch)


@pytest.mark.parametrize("way", WAYS, ids=["waiting", "beside", "fragments, waiting", "fragments, beside"])
def test_without_faults_every_step_is_counted(
    given: Given, monkeypatch: pytest.MonkeyPatch, way: tuple[bool, int]
) -> None:
    async def main() -> None:
        sim = await swarm(way, 1, monkeypatch)
        await sim.until_round(12)
        rounds = min(sim.committed(number) for number in range(PEERS))
        for number in range(PEERS):
            counted_N = given.counted(sim, number, rounds)
            last = PLANNED * (rounds - way[1] + 1)  # each fragment had its round since
            assert (counted_N[:last] == 1).all()
            assert counted_N.max() == 1
            assert not sim.peers[number].events_of(events.UpdateLate)
        await sim.finish()
        sim.check()

    run_virtual(main())


@pytest.mark.parametrize("way", WAYS, ids=["waiting", "beside", "fragments, waiting", "fragments, beside"])
@pytest.mark.parametrize("seed", lab_after(1, range(12)))
@LONG
def test_no_step_is_counted_twice_whoever_is_killed_or_cut_off(
    given: Given, monkeypatch: pytest.MonkeyPatch, way: tuple[bool, int], seed: int
) -> None:
    async def main() -> None:
        rng = random.Random(seed)
        sim = await swarm(way, seed, monkeypatch)
        killed: set[int] = set()
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0.5, 6))
            number = rng.randrange(PEERS)
            if rng.random() < 0.5:
                sim.network.partition([IDS[number]], [peer for peer in IDS if peer != IDS[number]])
                await asyncio.sleep(rng.uniform(0.2, 10))
                sim.network.heal()
            else:
                sim.kill(number)
                killed.add(number)
                await asyncio.sleep(rng.uniform(0.2, 4))
                await sim.start(number, training_s=lambda: sim.random.uniform(0.1, 0.3))
        await sim.until_round(max(map(sim.committed, range(PEERS))) + 4, within_s=120)
        rounds = min(map(sim.committed, range(PEERS)))
        for number in range(PEERS):
            counted_N = given.counted(sim, number, rounds)
            assert counted_N.max() == 1, "a step is in two means"
            if number not in killed:
                last = int(counted_N.nonzero()[0].max()) - 2 * PLANNED * way[1]  # others are still to come
                missing = int((counted_N[:last] == 0).sum())
                dropped_tokens = [
                    event.tokens for event in sim.peers[number].events_of(events.UpdateLate) if not event.kept
                ]
                assert missing * STEP_TOKENS <= sum(dropped_tokens), "steps are lost without a word"
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


@pytest.mark.parametrize("seed", lab_after(1, range(12)))
@LONG
def test_no_step_is_counted_twice_if_residuals_are_saved_only_at_a_stop(
    given: Given, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 1e6)

    async def main() -> None:
        rng = random.Random(seed)
        sim = await swarm((False, 3), seed, monkeypatch, round_s=2.0)
        for _ in range(4):
            number = rng.randrange(PEERS)
            await asyncio.sleep(rng.uniform(2, 6))
            sim.network.partition([IDS[number]], [peer for peer in IDS if peer != IDS[number]])
            await asyncio.sleep(rng.uniform(4, 8))
            sim.network.heal()
            for _ in range(100):  # until its residual holds a whole update
                await asyncio.sleep(0.05)
                if sim.peers[number].engine.training.updates.carried_tokens:
                    break
            for is_clean in (True, rng.random() < 0.3):
                await interrupt(sim, number) if is_clean else sim.kill(number)
                await sim.start(number, training_s=lambda: sim.random.uniform(0.1, 0.3))
                await asyncio.sleep(rng.uniform(0, 10))
        await sim.until_round(max(map(sim.committed, range(PEERS))) + 4, within_s=120)
        rounds = min(map(sim.committed, range(PEERS)))
        assert [given.counted(sim, number, rounds).max() for number in range(PEERS)] == [1] * PEERS
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())
