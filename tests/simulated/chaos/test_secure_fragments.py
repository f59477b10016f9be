"""Tests that with secure sums in fragments, no training batch is in two opened sums of one fragment, even under faults.

A secure sum is *opened* when its peers reveal their self-masks, and their updates are then *spent*. If a spent batch
entered a second sum, the difference of the two sums could expose another peer's update.

The model has three *fragments*, which take turns: rounds 1, 4 and 7 average the first. A trainer makes one batch for
each update that it offers, counting from 0, so without faults round 4 holds batches 1, 2 and 3. Each batch of each peer
moves an element of its own in every chunk, so an update or a mean shows which batches it holds.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Literal
from unittest.mock import patch

import numpy as np
import pytest
import torch

from swarm.charter.manifest import QualityVotes
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.training.interface import Update
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.round.outcome import Offer
from swarm.round.schemes.masking import Masking
from swarm.storage.head import Head
from swarm.vector.flatten import tensor_spans
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB, long_after
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import has_noted, in_virtual_time, number_of, start_peers, wait_until
from tests.simulation import UPDATE_TOKENS, FakeTrainer, Simulation

FRAGMENTS = 3
MAX_BATCHES = 64
CHUNK_ELEMENTS = 256
"""Each chunk has `MAX_BATCHES` elements for each of four peers."""
ELEMENTS = 7 * CHUNK_ELEMENTS
STEP_SIZE = 2.0**-6
"""How far a batch moves its element."""
SPENT_BATCH = 3
"""The batch that each trainer makes for round 4, in which the tests let a sum fail after it was opened."""
Layout = Literal["strided", "contiguous"]


class MarkingTrainer(FakeTrainer):
    """A trainer whose batches mark their elements, and which follows new bases as `SwarmOptimizer` does."""

    def __init__(self, sim: SecureSimulation, number: int, seconds: Callable[[], float]) -> None:
        super().__init__(number, seconds)
        self._next_batch = sim.next_batch
        self._number = number
        self._round = 0
        self._fragments = sim.run_info.fragments
        self._weights_N = torch.zeros(ELEMENTS)
        self._steps = InnerSteps(tensor_spans({"z": self._weights_N}), sim.initial_weights(), self._fragments)

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        if keeps_steps and self._round:
            self._steps.follow(head.base_N[:].copy(), self._fragments.changed(self._round, head.round))
        else:
            self._steps.begin(head.base_N[:].copy())
        self._round = head.round + 1
        return super().begin(head, seconds, keeps_steps=keeps_steps, is_fresh=is_fresh)

    def make_update(self, head: Head) -> Update:
        element = self._number * MAX_BATCHES + self._next_batch[self._number]
        self._weights_N[element::CHUNK_ELEMENTS] -= STEP_SIZE
        self._next_batch[self._number] += 1

        update_N = np.zeros(ELEMENTS, np.float32)
        self._steps.take_update(self._fragments.of_round(self._round), update_N, keeps_training=False)
        return Update(update_N, UPDATE_TOKENS)


class SecureSimulation(Simulation):
    """A swarm of `MarkingTrainer`s that records which batches are in each opened sum."""

    def __init__(self, peers: int, layout: Layout = "contiguous") -> None:
        charter = change_charter(
            consortium_charter(
                peers, is_secure=True, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, codec="float32"
            ),
            aggregation={"initial_rms": STEP_SIZE, "floor_rms": STEP_SIZE / 4},
            training={"inner_steps": FRAGMENTS, "fragments": FRAGMENTS, "fragment_layout": layout},
            quality=QualityVotes(),
        )
        super().__init__(charter)
        self.training_s = lambda: 1.0
        self.next_batch = Counter[int]()
        """By peer number."""
        self._opened_sums: dict[tuple[int, bytes], np.ndarray] = {}
        """By round and roster digest: how often each batch occurs in the spent updates."""
        self._planned_deaths: dict[int, int] = {}
        """By round: the peer that dies after spending its update."""

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Start the genesis peers. At the end, stop all peers and check the opened sums."""
        real_make_driver = Masking.make_driver

        def make_driver(masking: Masking, offer: Offer | None) -> SecureSumDriver:
            driver = real_make_driver(masking, offer)
            self._watch_spending(driver, offer)
            return driver

        with (
            patch("tests.simulation.FakeTrainer", lambda number, seconds: MarkingTrainer(self, number, seconds)),
            patch.object(Masking, "make_driver", make_driver),
        ):
            await start_peers(self, range(len(self.charter.genesis.peers)))
            yield
            await self.finish()
        self._check_no_batch_is_in_two_sums()
        self._check_committed_means_hold_the_recorded_batches()

    async def kill_after_spending(self, number: int, *, in_round: int) -> None:
        """Wait until a peer has spent its update, and kill it while the others reveal their self-masks."""
        self._planned_deaths[in_round] = number
        await wait_until(lambda: not self._planned_deaths, every_s=0.05, within_s=100)

    def reject_round(self, round_number: int) -> None:
        """Make peers 0 to 2 find this round's new base worse, so that their quality votes reject it."""

        def loss(_base_N: np.ndarray) -> float:
            return 2.0 if self.committed(0) == round_number - 1 else 1.0

        self.scores = dict.fromkeys(range(3), loss)

    def batches_in_round(self, round_number: int, *, of_peer: int) -> list[int]:
        """Return a peer's batches in a round's committed sum."""
        counts_n = self._opened_sums[round_number, self.decided(0, round_number).roster.digest]
        return np.flatnonzero(counts_n.reshape(-1, MAX_BATCHES)[of_peer]).tolist()

    def kill(self, number: int) -> None:
        super().kill(number)
        self.trainers[number].pause()  # or it would use up another batch

    def _watch_spending(self, driver: SecureSumDriver, offer: Offer | None) -> None:
        real_spend = driver.spend
        roster = driver.roster

        async def spend() -> None:
            assert offer is not None
            await real_spend()
            counts_n = self._opened_sums.setdefault((roster.round, roster.digest), np.zeros(CHUNK_ELEMENTS))
            counts_n += np.rint(offer.x_N[:CHUNK_ELEMENTS] / STEP_SIZE)
            if self._planned_deaths.get(roster.round) == number_of(self, roster.peers[driver.index]):
                await asyncio.sleep(0.3)
                self.kill(self._planned_deaths.pop(roster.round))

        driver.spend = spend

    def _check_no_batch_is_in_two_sums(self) -> None:
        counts_Fn = np.zeros((FRAGMENTS, CHUNK_ELEMENTS))
        for (round_number, _roster), counts_n in self._opened_sums.items():
            counts_Fn[(round_number - 1) % FRAGMENTS] += np.abs(counts_n)
        for fragment, counts_n in enumerate(counts_Fn):
            assert counts_n.max() == 1, f"a batch is in two sums of fragment {fragment}"

    def _check_committed_means_hold_the_recorded_batches(self) -> None:
        for round_number in range(1, self.committed(0) + 1):
            decided = self.decided(0, round_number)
            if decided.value.keeps_base:
                continue
            for mean in self.peers[0].disk.results[decided.digest]:
                counts_n = np.frombuffer(mean, np.float32) * len(decided.counted) / STEP_SIZE
                np.testing.assert_array_equal(np.rint(counts_n), self._opened_sums[round_number, decided.roster.digest])


@pytest.mark.parametrize("layout", long_after(1, ["contiguous", "strided"]))
@in_virtual_time
async def test_the_sum_after_a_failed_one_has_nothing_of_the_spent_updates(layout: Layout) -> None:
    """They would cancel out of the difference of both sums, and leave the dead peer's update."""
    sim = SecureSimulation(peers=4, layout=layout)

    async with sim.running():
        await sim.kill_after_spending(3, in_round=4)
        await sim.until_round(7)

    assert sim.batches_in_round(3, of_peer=0) == [0, 1, 2]
    assert sim.decided(0, 4).value.is_empty, "the next attempt begins before anybody has a new batch"
    assert sim.batches_in_round(5, of_peer=0) == [2, 3, 4], "another fragment loses nothing"
    assert sim.batches_in_round(7, of_peer=0) == [4, 5, 6], "the failed sum has spent batches 1 to 3"
    sim.check()


@pytest.mark.parametrize("repeats_in_round", [5, pytest.param(4, marks=LAB)])
@in_virtual_time
async def test_batch_repeated_by_a_restarted_trainer_enters_no_later_sum(repeats_in_round: int) -> None:
    """All three peers are needed for a sum, so after the failed one, a record without updates ends round 4."""
    victim = 2
    sim = SecureSimulation(peers=3)

    async with sim.running():
        await sim.kill_after_spending(victim, in_round=4)
        if repeats_in_round == 5:
            await sim.start(victim)
            await sim.until_round(4)
            sim.kill(victim)
        sim.next_batch[victim] = SPENT_BATCH
        await sim.start(victim)
        await sim.until_round(8, within_s=100)

    assert sim.decided(0, 4).value.is_empty
    assert min(sim.batches_in_round(7, of_peer=victim)) > SPENT_BATCH
    sim.check()


@in_virtual_time
async def test_repeated_batch_is_also_dropped_when_only_other_fragments_have_changed() -> None:
    victim = 3
    sim = SecureSimulation(peers=4)
    sim.reject_round(4)

    async with sim.running():
        await sim.kill_after_spending(victim, in_round=4)
        await sim.until_round(5)
        sim.next_batch[victim] = SPENT_BATCH
        await sim.start(victim)
        await sim.until_round(7)

    assert sim.decided(0, 4).value.keeps_base
    assert not sim.decided(0, 5).value.keeps_base
    assert min(sim.batches_in_round(7, of_peer=victim)) > SPENT_BATCH


@in_virtual_time
async def test_a_rollback_into_the_middle_of_a_pass_leaves_no_step_on_any_fragment() -> None:
    sim = SecureSimulation(peers=3)

    async with sim.running():
        await sim.until_round(6)
        await roll_back(sim, 4)
        await sim.until_round(10)

    assert min(sim.batches_in_round(6, of_peer=0)) > 5, "batches 0 to 5 were made before the rollback"
    assert len(sim.batches_in_round(10, of_peer=0)) == FRAGMENTS, "later rounds are as usual"


@in_virtual_time
async def test_a_rejected_round_keeps_the_ranges_of_its_fragment_and_a_newcomer_finds_them() -> None:
    """Each record states the ranges within which the fragment's next secure sum quantises its updates."""
    newcomer = 3
    sim = SecureSimulation(peers=3)
    sim.reject_round(6)

    async with sim.running():
        await sim.until_round(6)
        await sim.start(newcomer)
        await sim.until_round(9)

    rejected = sim.decided(0, 6).value
    assert rejected.is_rejected
    assert rejected.ranges == sim.decided(0, 6 - FRAGMENTS).value.ranges
    assert sim.batches_in_round(9, of_peer=0) == [6, 7, 8]
    assert sim.batches_in_round(9, of_peer=newcomer)
    sim.check()


@in_virtual_time
async def test_a_restart_fetches_damaged_ranges_from_before_the_checkpoint_again() -> None:
    """With other quantisation ranges than the rest, one member would make every sum of that fragment fail."""
    victim = 2
    sim = SecureSimulation(peers=3)

    async with sim.running():
        await sim.until_round(5)
        sim.kill(victim)

        # The peer has a checkpoint of round 5, and a flipped bit in the ranges of round 4, which round 7 needs.
        peer = sim.peers[victim]
        decided = sim.decided(victim, 4)
        ranges = decided.value.ranges
        damaged_ranges = bytes([ranges[0] ^ 1]) + ranges[1:]
        await peer.store.save_snapshot(5, peer.engine.head.vectors)
        await peer.store.save_record(4, decided.record.replace(ranges, damaged_ranges))

        await sim.start(victim)
        await sim.until_round(7, within_s=60)

    assert sim.batches_in_round(7, of_peer=victim)
    assert has_noted(sim, victim, "round 4 is damaged")
    sim.check()
