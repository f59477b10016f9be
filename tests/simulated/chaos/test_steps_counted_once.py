"""Tests that under faults no inner step is in two committed means, and that every lost step is reported.

Step i of a trainer adds 1 to element i of its updates. The tests note the updates offered to each attempt, and the
records show which of them were counted. What a round does not count stays in the peer's *residual* for later rounds.
With several *fragments*, each round averages only one part of the model, in turns.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.charter.manifest import Charter, Training
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.round.attempts import shared_steps
from swarm.storage import write_budget
from swarm.storage.head import Head
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB, LONG, lab_after
from tests.simulated.chaos.interrupt import interrupt
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    finish_and_check,
    id_of,
    in_virtual_time,
    latest_round,
    partition,
    start_peers,
)
from tests.simulation import ELEMENTS, Simulation

PEERS = 4
STEPS_PER_ROUND = 5
STEP_TOKENS = 100
ALL_WAYS_OF_TRAINING = pytest.mark.parametrize(
    ("waits", "fragments"),
    [
        pytest.param(True, 1, id="waiting for rounds"),
        pytest.param(False, 1, id="training during rounds", marks=LAB),
        pytest.param(True, 3, id="fragments, waiting for rounds", marks=LAB),
        pytest.param(False, 3, id="fragments, training during rounds"),
    ],
)


class CountingTrainer:
    """A trainer whose i-th step adds 1 to element i. The count continues across restarts of its peer."""

    def __init__(self, sim: CountingSimulation, number: int, step_s: Callable[[], float]) -> None:
        self._sim = sim
        self._number = number
        self._step_s = step_s
        self._round = 0
        self._unsent_N = np.zeros(ELEMENTS, np.float32)
        self._steps_since_update = 0
        self._awaited_update: asyncio.Future[Update] | None = None
        self._may_step = asyncio.Event()
        self._is_between_steps = asyncio.Event()
        self._stepping = asyncio.create_task(self._step_for_ever())

    async def _step_for_ever(self) -> None:
        while True:
            await self._may_step.wait()
            self._is_between_steps.clear()
            await asyncio.sleep(self._step_s())
            self._unsent_N[self._sim.steps_made[self._number]] += 1
            self._sim.steps_made[self._number] += 1
            self._steps_since_update += 1
            self._is_between_steps.set()
            self._hand_over_if_ready(min_steps=STEPS_PER_ROUND)

    def _hand_over_if_ready(self, *, min_steps: int) -> None:
        if self._awaited_update is None or self._steps_since_update < min_steps:
            return
        update_N = np.zeros(ELEMENTS, np.float32)
        fragments = self._sim.run_info.fragments
        for in_model, in_fragment in fragments.chunk_slices(fragments.of_round(self._round)):
            update_N[in_fragment] = self._unsent_N[in_model]
            self._unsent_N[in_model] = 0

        self._awaited_update.set_result(Update(update_N, STEP_TOKENS * self._steps_since_update))
        self._awaited_update = None
        self._steps_since_update = 0
        if self._sim.charter.training.waits:
            self._may_step.clear()

    # The node calls the remaining methods.

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        if not keeps_steps:
            self._unsent_N[:] = 0
            self._steps_since_update = 0
        update = asyncio.get_running_loop().create_future()
        self._awaited_update = update
        self._round = head.round + 1
        self._may_step.set()
        self._hand_over_if_ready(min_steps=0 if seconds == 0.0 else STEPS_PER_ROUND)
        return update

    async def release(self) -> None:
        if self._awaited_update is not None:
            self._awaited_update = None
            await self._is_between_steps.wait()

    def pause(self) -> None:
        self._awaited_update = None
        self._may_step.clear()

    def keep_training(self) -> None:
        self._may_step.set()

    def finish(self) -> None:
        self._hand_over_if_ready(min_steps=1)

    async def score(self, base_N: np.ndarray) -> float | None:
        return None


class CountingSimulation(Simulation):
    """A swarm of `CountingTrainer`s that remembers the update which each peer offers to each attempt."""

    def __init__(self, charter: Charter, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(charter, seed=seed, link=Link())
        self.training_s = lambda: self.random.uniform(0.1, 0.3)
        self.steps_made = Counter[int]()
        """By peer number."""
        self._offers: dict[tuple[PeerId, int, wire.Ballot], np.ndarray] = {}
        monkeypatch.setattr(
            "tests.simulation.FakeTrainer", lambda number, step_s: CountingTrainer(self, number, step_s)
        )
        monkeypatch.setattr("swarm.round.attempts.lead.begin_reduction", self._note_offer_and_begin)
        monkeypatch.setattr("swarm.round.attempts.follow.begin_reduction", self._note_offer_and_begin)

    async def _note_offer_and_begin(self, ctx: Any, roster: Any, offer: Any, form_s: float) -> Any:
        if offer is not None:
            self._offers[ctx.me, roster.round, roster.ballot] = offer.x_N.copy()
        return await shared_steps.begin_reduction(ctx, roster, offer, form_s=form_s)

    def common_rounds(self) -> int:
        """Return how many rounds all peers have committed."""
        return min(self.committed(number) for number in self.peers)

    def times_counted(self, number: int) -> np.ndarray:
        """Return, for each step of a peer, in how many of the committed means it is."""
        counts_N = np.zeros(ELEMENTS, np.float32)
        fragments = self.run_info.fragments
        for round_number in range(1, self.common_rounds() + 1):
            decided = self.decided(1, round_number)
            chunk_slices = list(fragments.chunk_slices(fragments.of_round(round_number)))
            for chunk, contributors in enumerate(contributors_by_chunk(decided)):
                if id_of(number) in contributors:
                    in_model, in_fragment = chunk_slices[chunk]
                    counts_N[in_model] += self._offers[id_of(number), round_number, decided.roster.ballot][in_fragment]
        # The counts are only nearly whole, because residuals are stored in int8.
        assert np.abs(counts_N - np.rint(counts_N)).max() < 0.1
        return np.rint(counts_N)


def counting_charter(*, waits: bool, fragments: int) -> Charter:
    charter = consortium_charter(PEERS, codec="float32", chunk_elements=768 // fragments, ceiling_s=6.0)
    training = Training(inner_steps=STEPS_PER_ROUND * fragments, waits=waits, fragments=fragments)
    # The outer rate is fixed, because otherwise peers would scale their steps, which could then not be counted.
    return change_charter(charter, training=training, outer={"schedule": "constant", "full_lr_peers": 0})


async def cut_off(sim: Simulation, number: int, *, for_s: float) -> None:
    partition(sim, [number], [other for other in sim.peers if other != number])
    await asyncio.sleep(for_s)
    sim.network.heal()


@ALL_WAYS_OF_TRAINING
@in_virtual_time
async def test_without_faults_every_step_is_counted(
    waits: bool, fragments: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = CountingSimulation(counting_charter(waits=waits, fragments=fragments), 1, monkeypatch)

    await start_peers(sim, range(PEERS))
    await sim.until_round(fragments + 3)

    # Later steps may still be waiting for their fragment's turn.
    settled_steps = STEPS_PER_ROUND * (sim.common_rounds() - fragments + 1)
    for number, peer in sim.peers.items():
        counts_N = sim.times_counted(number)
        assert (counts_N[:settled_steps] == 1).all()
        assert counts_N.max() == 1
        assert not peer.events_of(events.UpdateLate)
    await finish_and_check(sim)


@ALL_WAYS_OF_TRAINING
@pytest.mark.parametrize("seed", lab_after(1, range(12)))
@LONG
@in_virtual_time
async def test_no_step_is_counted_twice_whoever_is_killed_or_cut_off(
    waits: bool, fragments: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    sim = CountingSimulation(counting_charter(waits=waits, fragments=fragments), seed, monkeypatch)
    await start_peers(sim, range(PEERS))
    never_killed = set(sim.peers)

    for _ in range(6):
        await asyncio.sleep(rng.uniform(0.5, 3))
        victim = rng.randrange(PEERS)
        if rng.random() < 0.5:
            await cut_off(sim, victim, for_s=rng.uniform(0.2, 10))
        else:
            sim.kill(victim)
            never_killed.discard(victim)
            await asyncio.sleep(rng.uniform(0.2, 4))
            await sim.start(victim)
    await sim.until_round(latest_round(sim) + 4, within_s=120)

    for number in sim.peers:
        assert sim.times_counted(number).max() == 1, "a step is in two means"

    # A kill may lose steps silently, but any other loss must be reported.
    for number in never_killed:
        counts_N = sim.times_counted(number)
        last_counted_step = int(np.flatnonzero(counts_N).max())
        settled_steps = last_counted_step - 2 * STEPS_PER_ROUND * fragments  # later ones may still be counted
        lost_steps = int((counts_N[:settled_steps] == 0).sum())
        reported_tokens = sum(late.tokens for late in sim.peers[number].events_of(events.UpdateLate) if not late.kept)
        assert lost_steps * STEP_TOKENS <= reported_tokens
    await finish_and_check(sim)


async def wait_briefly_for_a_carried_update(sim: Simulation, number: int) -> None:
    """Wait up to five seconds until a peer's residual holds a whole update that no round has counted."""
    for _ in range(100):
        await asyncio.sleep(0.05)
        if sim.peers[number].engine.training.updates.carried_tokens:
            return


@pytest.mark.parametrize("seed", lab_after(1, range(12)))
@LONG
@in_virtual_time
async def test_no_step_is_counted_twice_if_residuals_are_saved_only_at_a_stop(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a kill, a peer must not send again the residual that it saved at an earlier, clean stop."""
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 1e6)  # too little to save the residual in every round
    rng = random.Random(seed)
    charter = counting_charter(waits=False, fragments=3)
    timed_charter = change_charter(charter, training={"round_seconds": 2.0}, weights={"policy": "tokens"})
    sim = CountingSimulation(timed_charter, seed, monkeypatch)
    await start_peers(sim, range(PEERS))

    for _ in range(2):
        victim = rng.randrange(PEERS)
        await asyncio.sleep(rng.uniform(2, 6))
        await cut_off(sim, victim, for_s=rng.uniform(4, 8))
        await wait_briefly_for_a_carried_update(sim, victim)

        second_stop = "clean" if rng.random() < 0.3 else "kill"
        for stop in ("clean", second_stop):
            if stop == "clean":
                await interrupt(sim, victim)
            else:
                sim.kill(victim)
            await sim.start(victim)
            await asyncio.sleep(rng.uniform(0, 10))
    await sim.until_round(latest_round(sim) + 4, within_s=120)

    for number in sim.peers:
        assert sim.times_counted(number).max() == 1
    await finish_and_check(sim)
