"""Secure sums in fragments under faults: no inner step is in two opened sums of one fragment.

Each batch of each peer moves an element of its own in every chunk. So an update or a mean shows which batches it holds.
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
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.charter.manifest import QualityVotes, SecureSum, Training
from swarm.charter.needs import with_needs
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.training.interface import Update
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.round.masking import Masking
from swarm.round.outcome import Offer
from swarm.storage.head import Head
from swarm.vector.flatten import tensor_spans
from tests.long import lab_after, long_after
from tests.simulated.steering import roll_back
from tests.simulation import FakeTrainer, Simulation, make_charter

FRAGMENTS = 3
BATCHES = 64
CHUNK = 256
MOVE = 2.0**-6
ELEMENTS = 7 * CHUNK
Layout = Literal["strided", "contiguous"]


class Marking(FakeTrainer):
    """Makes one step for each update, and follows bases as `SwarmOptimizer` does."""

    def __init__(self, swarm: "Swarm", number: int, seconds: Callable[[], float]) -> None:
        super().__init__(number, seconds)
        self._swarm = swarm
        self._number = number
        self._round = 0
        self._fragments = swarm.run_info.fragments
        self._z_N = torch.zeros(ELEMENTS)
        self._weights = InnerSteps(tensor_spans({"z": self._z_N}), swarm.initial_weights(), self._fragments)

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        if keeps_steps and self._round:
            self._weights.follow(head.base_N[:].copy(), self._fragments.changed(self._round, head.round))
        else:
            self._weights.begin(head.base_N[:].copy())
        self._round = head.round + 1
        return super().begin(head, seconds, keeps_steps=keeps_steps, is_fresh=is_fresh)

    def make_update(self, head: Head) -> Update:
        self._z_N[self._number * BATCHES + self._swarm.position[self._number] :: CHUNK] -= MOVE
        self._swarm.position[self._number] += 1
        update_N = np.zeros(ELEMENTS, np.float32)
        self._weights.take_update(self._fragments.of_round(self._round), update_N, keeps_training=False)
        return Update(update_N, 1000)


class Swarm(Simulation):
    def __init__(self, peers: int, layout: Layout = "contiguous") -> None:
        rule = SecureSum(block_elements=64, initial_rms=MOVE, floor_rms=MOVE / 4)
        charter = make_charter(peers, elements=ELEMENTS, chunk_elements=CHUNK, codec="float32", aggregation=rule)
        training = Training(inner_steps=FRAGMENTS, fragments=FRAGMENTS, fragment_layout=layout)
        super().__init__(with_needs(replace(charter, training=training, quality=QualityVotes())))
        self.training_s = lambda: 1.0
        self.position = Counter[int]()
        """Each peer's next batch."""
        self.opened: dict[tuple[int, bytes], np.ndarray] = {}
        """How often each batch occurs in spent updates (those whose self-mask is revealed), by round and roster."""
        self.doomed: dict[int, int] = {}
        """By round, a peer that dies when it has noted its update as spent. The others reveal their self-masks."""

    def kill(self, number: int) -> None:
        super().kill(number)
        self.trainers[number].pause()  # or it would use up another batch

    def watch(self, stage: SecureSumDriver, offer: Offer | None) -> SecureSumDriver:
        spend = stage.spend
        roster = stage.roster

        async def noted() -> None:
            assert offer is not None
            await spend()
            held_n = self.opened.setdefault((roster.round, roster.digest), np.zeros(CHUNK))
            held_n += np.rint(offer.x_N[:CHUNK] / MOVE)
            if roster.round in self.doomed and self.peers[self.doomed[roster.round]].id == roster.peers[stage.index]:
                await asyncio.sleep(0.3)
                self.kill(self.doomed.pop(roster.round))

        stage.spend = noted
        return stage

    def batches(self, round_number: int, number: int) -> list[int]:
        """A peer's batches in a committed sum."""
        held_n = self.opened[round_number, self.decided(0, round_number).roster.digest]
        return np.flatnonzero(held_n.reshape(-1, BATCHES)[number]).tolist()

    async def until_death(self, round_number: int, number: int) -> None:
        self.doomed[round_number] = number
        async with asyncio.timeout(100):
            while self.doomed:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    @asynccontextmanager
    async def running(self) -> AsyncGenerator["Swarm"]:
        stage = Masking.make_driver
        with (
            memoised(),
            patch("tests.simulation.FakeTrainer", lambda number, seconds: Marking(self, number, seconds)),
            patch.object(Masking, "make_driver", lambda masking, offer: self.watch(stage(masking, offer), offer)),
        ):
            for number in range(len(self.charter.genesis.peers)):
                await self.start(number)
            yield self
            await self.finish()
        for fragment in range(FRAGMENTS):
            sums = [held_n for (number, _), held_n in self.opened.items() if (number - 1) % FRAGMENTS == fragment]
            assert np.abs(sums).sum(axis=0).max() == 1, f"a batch is in two sums of fragment {fragment}"
        for number in range(1, self.committed(0) + 1):
            decided = self.decided(0, number)
            for result in () if decided.value.keeps_base else self.peers[0].disk.results[decided.digest]:
                sum_n = np.frombuffer(result, np.float32) * len(decided.counted) / MOVE
                np.testing.assert_allclose(sum_n, self.opened[number, decided.roster.digest], atol=0.2)


@pytest.mark.parametrize("layout", long_after(1, ["contiguous", "strided"]))
def test_the_sum_after_a_failed_one_has_nothing_of_the_spent_updates(layout: Layout) -> None:
    """They would cancel out of the difference of both sums, and leave the dead peer's update."""

    async def main() -> None:
        async with Swarm(4, layout).running() as swarm:
            await swarm.until_death(4, 3)
            await swarm.until_round(7)
        assert [swarm.batches(number, 0) for number in (3, 4, 5, 7)] == [[0, 1, 2], [4], [2, 3, 4, 5], [5, 6, 7]]
        swarm.check()

    run_virtual(main())


@pytest.mark.parametrize("is_back_at_once", lab_after(1, [False, True]))
def test_batch_repeated_by_a_restarted_trainer_enters_no_later_sum(is_back_at_once: bool) -> None:
    """A record without updates ends the spent round. The loop returns before it, or in the next fragment's round."""

    async def main() -> None:
        async with Swarm(3).running() as swarm:
            await swarm.until_death(4, 2)
            if not is_back_at_once:
                await swarm.start(2)
                await swarm.until_round(4)
                swarm.kill(2)
            swarm.position[2] = 3
            await swarm.start(2)
            await swarm.until_round(8, within_s=100)
        assert swarm.decided(0, 4).value.is_empty
        assert min(swarm.batches(7, 2)) > 3
        swarm.check()

    run_virtual(main())


def test_repeated_batch_is_also_dropped_when_only_other_fragments_have_changed() -> None:
    async def main() -> None:
        swarm = Swarm(4)
        swarm.scores = dict.fromkeys(range(3), lambda _: 2.0 if swarm.committed(0) == 3 else 1.0)
        async with swarm.running():
            await swarm.until_death(4, 3)
            await swarm.until_round(5)
            swarm.position[3] = 3
            await swarm.start(3)
            await swarm.until_round(7)
        assert [swarm.decided(0, number).value.keeps_base for number in (4, 5)] == [True, False]
        assert min(swarm.batches(7, 3)) > 3

    run_virtual(main())


def test_a_rollback_into_the_middle_of_a_pass_leaves_no_step_on_any_fragment() -> None:
    async def main() -> None:
        async with Swarm(3).running() as swarm:
            await swarm.until_round(6)
            await roll_back(swarm, 4)
            await swarm.until_round(10)
        assert min(swarm.batches(6, 0)) > 5
        assert len(swarm.batches(10, 0)) == FRAGMENTS

    run_virtual(main())


def test_a_rejected_round_keeps_the_ranges_of_its_fragment_and_a_newcomer_finds_them() -> None:
    async def main() -> None:
        swarm = Swarm(3)
        swarm.scores = dict.fromkeys(range(3), lambda _: 2.0 if swarm.committed(0) == 5 else 1.0)
        async with swarm.running():
            await swarm.until_round(6)
            await swarm.start(3)
            await swarm.until_round(9)
        before = swarm.decided(0, 3).value
        rejected = swarm.decided(0, 6).value
        assert rejected.is_rejected
        assert rejected.ranges == before.ranges
        assert swarm.batches(9, 0) == [6, 7, 8]
        assert swarm.batches(9, 3)
        swarm.check()

    run_virtual(main())


def test_a_restart_fetches_damaged_ranges_from_before_the_checkpoint_again() -> None:
    """With other ranges than the rest, one member would end every sum of that fragment."""

    async def main() -> None:
        async with Swarm(3).running() as swarm:
            await swarm.until_round(5)
            swarm.kill(2)
            peer = swarm.peers[2]
            decided = swarm.decided(2, 4)
            await peer.store.save_snapshot(5, peer.engine.head.vectors)
            ranges = decided.value.ranges
            await peer.store.save_record(4, decided.record.replace(ranges, bytes([ranges[0] ^ 1]) + ranges[1:]))
            await swarm.start(2)
            await swarm.until_round(7, within_s=60)
        assert swarm.batches(7, 2)
        assert any("round 4 is damaged" in note.text for note in peer.events_of(events.Note))
        swarm.check()

    run_virtual(main())
