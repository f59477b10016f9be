"""Tests secure sums whose trainers do not wait: no batch is in two opened sums, no update is short, and nobody idles.

A secure sum is *opened* when its peers reveal their self-masks, and their updates are then *spent*. Each batch of a
peer moves an element of its own in every chunk, so an update shows which batches it holds. As with real trainers, the
position in the data is saved before each update, and a restarted trainer continues from there.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable

import numpy as np
import pytest
import torch

from swarm import events
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_GROUP_SIZE, SECURE_MEMBERS
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.training.interface import Update
from swarm.node.training.short_updates import UnsentSteps, min_update_steps
from swarm.node.training.update_states import LEFT_OUT, SPENT, TOO_FEW_STEPS
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.round.outcome import Offer
from swarm.round.schemes.aggregation import Aggregator
from swarm.storage.head import Head
from swarm.vector.flatten import tensor_spans
from swarm.vector.grid import Readable
from tests.charters import consortium_charter, masking_groups_of
from tests.governing import change_charter
from tests.long import LAB, lab_after
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    id_of,
    in_virtual_time,
    latest_round,
    number_of,
    round_context,
    start_peers,
    swarm_events,
    wait_until,
)
from tests.simulation import Simulation

MAX_BATCHES = 1024
"""The elements of a chunk."""
ELEMENTS = 3 * MAX_BATCHES
STEP_SIZE = 2.0**-6
STEP_S = 1.0
STEP_TOKENS = 100
ROUND_STEPS = 4
TIMED = ROUND_STEPS * STEP_S


class OverlappingTrainer:
    """A trainer that never stops stepping, and otherwise behaves like `SwarmOptimizer`."""

    def __init__(self, sim: OverlapSimulation, number: int, step_s: Callable[[], float]) -> None:
        self._sim = sim
        self._number = number
        self._fragments = sim.run_info.fragments
        self._weights_N = torch.zeros(ELEMENTS)
        self._inner_steps = InnerSteps(tensor_spans({"z": self._weights_N}), sim.initial_weights(), self._fragments)
        self._unsent_steps = UnsentSteps(self._fragments.count)
        self._batch = sim.saved_position[number]
        self._round = 0
        self._steps = 0
        self._due_s: float | None = None
        self._update: asyncio.Future[Update] | None = None
        self.stepping = asyncio.create_task(self._step_for_ever(step_s))

    async def _step_for_ever(self, step_s: Callable[[], float]) -> None:
        while True:
            await asyncio.sleep(step_s())
            self._weights_N[self._batch :: MAX_BATCHES] -= STEP_SIZE
            self._batch += 1
            self._steps += 1
            self._hand_over_if_due()

    def _hand_over_if_due(self) -> None:
        if self._update is None or not self._steps:
            return
        now_s = asyncio.get_running_loop().time()
        is_due = self._steps >= ROUND_STEPS if self._due_s is None else now_s >= self._due_s
        if not is_due:
            return
        training = self._sim.peers[self._number].engine.training
        fragment = self._fragments.of_round(self._round)
        fragment_steps = self._unsent_steps.count(fragment, self._steps)
        if fragment_steps < training.account().min_steps:
            training.note_held_back(self._round)
            return

        update_N = np.zeros(ELEMENTS, np.float32)
        self._inner_steps.take_update(fragment, update_N, keeps_training=True)
        self._unsent_steps.note_update(fragment, self._steps)
        self._sim.saved_position[self._number] = self._batch
        self._update.set_result(Update(update_N, STEP_TOKENS * self._steps, fragment_steps=fragment_steps))
        self._update = None
        self._steps = 0

    # The node calls the remaining methods.

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        base_N = head.base_N[:].copy()
        if keeps_steps and self._round:
            self._inner_steps.follow(base_N, self._fragments.changed(self._round, head.round))
        else:
            self._inner_steps.begin(base_N)
            self._unsent_steps.clear()
            self._steps = 0

        loop = asyncio.get_running_loop()
        update = loop.create_future()
        self._update = update
        self._round = head.round + 1
        self._due_s = None if seconds is None else loop.time() + seconds
        self._hand_over_if_due()
        return update

    async def release(self) -> None:
        self._update = None

    def pause(self) -> None:
        self._update = None

    def keep_training(self) -> None:
        return None

    def finish(self) -> None:
        self._due_s = 0.0
        self._hand_over_if_due()

    async def score(self, base_N: Readable) -> None:
        return None


class OverlapSimulation(Simulation):
    """A swarm of `OverlappingTrainer`s that checks every update at the moment when it is spent."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        *,
        peers: int,
        round_seconds: float,
        fragments: int,
        group_size: int = MAX_GROUP_SIZE,
        seed: int = 0,
    ) -> None:
        charter = change_charter(
            consortium_charter(peers, is_secure=True, elements=ELEMENTS, chunk_elements=MAX_BATCHES, ceiling_s=6.0),
            aggregation={"initial_rms": STEP_SIZE, "floor_rms": STEP_SIZE / 2, **masking_groups_of(group_size)},
            training={
                "inner_steps": ROUND_STEPS * fragments,
                "fragments": fragments,
                "waits": False,
                "round_seconds": round_seconds,
            },
        )
        super().__init__(with_needs(charter), seed=seed)
        self.training_s = lambda: STEP_S
        self.saved_position = Counter[int]()
        """By peer number."""
        self.spent_batches: dict[tuple[int, int], list[int]] = defaultdict(list)
        """By peer number and fragment: the batches of all spent updates."""
        self.dies_after_spending: set[int] = set()
        self.violations: list[str] = []
        self._watch_offers(monkeypatch)
        monkeypatch.setattr(
            "tests.simulation.FakeTrainer", lambda number, step_s: OverlappingTrainer(self, number, step_s)
        )

    def _watch_offers(self, monkeypatch: pytest.MonkeyPatch) -> None:
        offers: dict[SecurePeerState, tuple[int, Offer]] = {}
        real_announce = Aggregator.announce_update
        real_spend = SecurePeerState.spend

        def announce_update(aggregator: Aggregator, ballot: object, offer: Offer | None) -> object:
            if offer is not None:
                offers[aggregator.masks] = number_of(self, aggregator._peer.me), offer
            return real_announce(aggregator, ballot, offer)

        async def spend(masks: SecurePeerState, round_number: int, *details: object) -> None:
            await real_spend(masks, round_number, *details)
            number, offer = offers[masks]
            self._note_spent(number, round_number, offer)
            if number in self.dies_after_spending:
                await asyncio.sleep(0.3)  # the others reveal their self-masks meanwhile
                self.dies_after_spending.discard(number)
                self.kill(number)
                raise asyncio.CancelledError  # this task has died with its process

        monkeypatch.setattr(Aggregator, "announce_update", announce_update)
        monkeypatch.setattr(SecurePeerState, "spend", spend)

    def _note_spent(self, number: int, round_number: int, offer: Offer) -> None:
        batches = np.flatnonzero(np.rint(offer.x_N[:MAX_BATCHES] / STEP_SIZE)).tolist()
        earlier = self.spent_batches[number, self.run_info.fragments.of_round(round_number)]
        if set(batches).intersection(earlier):
            self.violations.append(f"round {round_number}: a batch of peer {number} is in a second sum")
        if len(batches) < min_update_steps(self.charter, round_number):
            self.violations.append(f"round {round_number}: peer {number} has only {len(batches)} steps")
        earlier += batches

    def kill(self, number: int) -> None:
        super().kill(number)
        if number in self.trainers:
            self.trainers[number].stepping.cancel()

    def check(self) -> None:
        super().check()
        assert not self.violations

    def late_reasons(self, number: int, *, kept: bool) -> set[str]:
        return {late.reason for late in self.peers[number].events_of(events.UpdateLate) if late.kept == kept}

    def has_lost_no_batch(self, number: int) -> bool:
        """Return whether the batches in a peer's spent updates have no gap in any fragment."""
        by_fragment = [self.spent_batches[number, fragment] for fragment in range(self.run_info.fragments.count)]
        return all(batches and batches == list(range(len(batches))) for batches in by_fragment)


@in_virtual_time
async def test_steps_made_during_a_round_count_toward_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = 6
    sim = OverlapSimulation(monkeypatch, peers=3, round_seconds=0.0, fragments=1)
    sim.write_s = lambda: 0.2  # a round then takes a large part of its steps' time
    await start_peers(sim, (0, 1))
    await sim.start(2, training_s=lambda: STEP_S / 3)

    await sim.until_round(rounds)

    assert len(sim.spent_batches[0, 0]) == rounds * ROUND_STEPS
    assert len(sim.spent_batches[2, 0]) > 2 * rounds * ROUND_STEPS, "the faster member's extra steps count"
    assert all(sim.has_lost_no_batch(number) for number in sim.peers)
    await finish_and_check(sim)


@pytest.mark.parametrize(("round_seconds", "fragments"), lab_after(1, [(TIMED, 3), (0.0, 1)]))
@in_virtual_time
async def test_a_failed_sum_costs_only_the_steps_that_were_in_it(
    round_seconds: float, fragments: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = OverlapSimulation(monkeypatch, peers=4, round_seconds=round_seconds, fragments=fragments)
    await start_peers(sim, range(4))
    await sim.until_round(3)

    sim.dies_after_spending.add(3)
    await sim.until_round(7)

    assert sim.late_reasons(0, kept=False) == {SPENT}
    assert sim.has_lost_no_batch(0)
    # A fragment's replacement would need half a pass, so its round ends without updates.
    assert sim.decided(0, 4).value.is_empty == (fragments > 1)
    assert counted_peers(sim, 0, 7) == {0, 1, 2}
    await finish_and_check(sim)


@in_virtual_time
async def test_a_slow_member_contributes_to_every_fragment_once_it_has_enough_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It needs more than the three passes after which late steps are dropped."""
    slow = 3
    sim = OverlapSimulation(monkeypatch, peers=4, round_seconds=TIMED, fragments=2)
    await start_peers(sim, range(3))
    await sim.start(slow, training_s=lambda: 7 * STEP_S)

    await sim.until_round(12)

    assert sim.has_lost_no_batch(slow), sim.spent_batches
    assert TOO_FEW_STEPS in sim.late_reasons(slow, kept=True)
    assert not sim.late_reasons(slow, kept=False)
    assert not swarm_events(sim, events.RoundAborted)
    await finish_and_check(sim)


@in_virtual_time
async def test_timed_rounds_wait_quietly_for_a_slow_third_member(monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = 2
    sim = OverlapSimulation(monkeypatch, peers=3, round_seconds=TIMED, fragments=1)
    await start_peers(sim, range(2))
    await sim.start(2, training_s=lambda: 12 * STEP_S)

    await sim.until_round(rounds)

    assert all(counted_peers(sim, 0, number) == {0, 1, 2} for number in range(1, rounds + 1))
    assert len(sim.peers[0].events_of(events.RoundAborted)) <= rounds
    assert all(sim.has_lost_no_batch(number) for number in sim.peers)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_member_that_sums_leave_out_is_credited_later(monkeypatch: pytest.MonkeyPatch) -> None:
    left_out = 3
    sim = OverlapSimulation(monkeypatch, peers=4, round_seconds=0.0, fragments=1)
    monkeypatch.setattr(
        Aggregator, "member_to_leave_out", lambda aggregator: f"m{left_out}" if aggregator._replica.round == 2 else ""
    )
    await start_peers(sim, range(4))

    await sim.until_round(3)

    assert counted_peers(sim, 0, 2) == {0, 1, 2}
    assert sim.late_reasons(left_out, kept=True) == {LEFT_OUT}
    assert sim.has_lost_no_batch(left_out)
    roster = sim.decided(0, 3).roster
    assert roster.participants[roster.index[id_of(left_out)]].tokens == 2 * ROUND_STEPS * STEP_TOKENS
    await finish_and_check(sim)


@pytest.mark.parametrize(("group_size", "peers"), lab_after(1, [(16, 4), (16, 3), (0, 4), (0, 3)]))
@pytest.mark.parametrize("seed", lab_after(1, range(8)))
@pytest.mark.parametrize(("round_seconds", "fragments"), lab_after(1, [(0.0, 1), (TIMED, 3), (0.0, 3), (TIMED, 1)]))
@in_virtual_time
async def test_no_batch_is_in_two_sums_whoever_is_killed(
    round_seconds: float, fragments: int, seed: int, group_size: int, peers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    sim = OverlapSimulation(
        monkeypatch, peers=peers, round_seconds=round_seconds, fragments=fragments, group_size=group_size, seed=seed
    )
    sim.training_s = lambda: STEP_S * sim.random.uniform(0.5, 1.5)
    sim.write_s = lambda: sim.random.uniform(0.0, 0.1)
    await start_peers(sim, range(peers))

    for _ in range(3):
        victim = rng.randrange(peers)
        await asyncio.sleep(rng.uniform(1, 8))
        if rng.random() < 0.5:
            sim.dies_after_spending.add(victim)
            await wait_until(lambda: not sim.dies_after_spending)
        else:
            sim.kill(victim)
        await asyncio.sleep(rng.uniform(0.2, 4))
        await sim.start(victim)
    await sim.until_round(latest_round(sim) + fragments + 3, within_s=150)

    # After failed sums, groups may still leave a member out.
    assert len(counted_peers(sim, 0)) >= (SECURE_MEMBERS if group_size else peers)
    await finish_and_check(sim)


@LAB
@in_virtual_time
async def test_a_rollback_drops_the_steps_made_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = OverlapSimulation(monkeypatch, peers=3, round_seconds=TIMED, fragments=3)
    await start_peers(sim, range(3))
    await sim.until_round(5)
    position_at_rollback = sim.saved_position[0]
    spent_before = len(sim.spent_batches[0, 2])

    await roll_back(sim, 4)
    await sim.until_round(7)

    assert round_context(sim, 0).voter_set.term > 0
    assert min(sim.spent_batches[0, 2][spent_before:]) >= position_at_rollback
    assert not sim.violations
    await sim.finish()
