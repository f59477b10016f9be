"""Tests of contiguous fragments with very different update sizes, and of rounds with many chunks."""

import asyncio
from collections.abc import Callable

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.charter.manifest import Aggregation, Mean, SecureSum, Training
from swarm.charter.needs import with_needs
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.stored_chain import Archive
from tests.simulation import FakeTrainer, Simulation, make_charter

CHUNK = 256
GUARDED = Mean(guarded=True)
SECURE = SecureSum(block_elements=64, floor_rms=1e-9)


def means(
    monkeypatch: pytest.MonkeyPatch, rule: Aggregation, count: int, rounds: int, size: Callable[[int, int], float]
) -> list[float]:
    """The length of each round's mean. `size` gives that of an update, by round and peer."""
    elements = (2 * count - 1) * CHUNK
    charter = make_charter(3, elements=elements, chunk_elements=CHUNK, codec="float32", aggregation=rule)
    charter = with_needs(replace(charter, training=Training(fragments=count, fragment_layout="contiguous")))
    signs_N = np.random.default_rng(0).choice(np.float32([-1, 1]), elements)

    async def main() -> list[float]:
        sim = Simulation(charter, rounds=rounds)

        def made(trainer: FakeTrainer, head: Head) -> Update:
            peer = next(number for number, each in sim.trainers.items() if each is trainer)
            return Update(signs_N * np.float32(size(head.round + 1, peer)), 1000)

        monkeypatch.setattr(FakeTrainer, "make_update", made)
        for number in range(3):
            await sim.start(number, training_s=lambda: 1.0)
        await sim.until_round(rounds)
        await sim.finish()
        sim.check()
        assert not any(
            peer.events_of(events.RoundAborted) or peer.events_of(events.OwnerRefused) for peer in sim.peers.values()
        )
        chain = [sim.decided(0, number + 1) for number in range(rounds)]
        assert all(len(decided.trained) == 3 for decided in chain)
        archive = Archive(sim.run_info, sim.peers[0].store)
        results = (archive.result(decided.value, decided.digest, 0) for decided in chain)
        return [float(np.frombuffer(data, np.float32) @ signs_N[:CHUNK]) / CHUNK for data in results]

    with memoised():
        return run_virtual(main())


def test_lone_peer_that_trains_previously_idle_layers_counts_in_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first of ten fragments is busy, until one peer brings the tokens of the last."""

    def size(number: int, peer: int) -> float:
        return 0.03 if number % 10 == 1 or (number, peer) == (20, 0) else 1e-6

    assert means(monkeypatch, GUARDED, 10, 20, size)[-1] == pytest.approx(0.01, rel=0.01)


@pytest.mark.parametrize("rule", [GUARDED, SECURE])
def test_a_fragment_that_everybody_freezes_costs_no_round(monkeypatch: pytest.MonkeyPatch, rule: Aggregation) -> None:
    found = means(monkeypatch, rule, 2, 6, lambda number, _: 0.0 if number in (3, 5) else 0.01)
    assert found == pytest.approx([0.01, 0.01, 0, 0.01, 0, 0.01], abs=1e-4)


def test_each_fragment_of_a_secure_sum_has_its_own_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first round has only a share of the steps, so it must not narrow the range of its fragment."""
    sizes = [1e-4, 1e-3, 0.05, 1e-3, 0.3, 1e-3, 1.0]
    assert means(monkeypatch, SECURE, 2, 7, lambda number, _: sizes[(number - 1) % 7])[1:] == pytest.approx(
        sizes[1:], rel=0.05
    )


@pytest.mark.parametrize("rule", [GUARDED, SECURE])
def test_round_of_many_chunks_survives_an_owners_death_with_few_events(
    monkeypatch: pytest.MonkeyPatch, rule: Aggregation
) -> None:
    monkeypatch.setattr("swarm.vector.threads._MIN_PIECE_ELEMENTS", 2**20)

    async def main() -> None:
        sim = Simulation(
            with_needs(make_charter(4, elements=48 * CHUNK, chunk_elements=CHUNK, aggregation=rule)), rounds=2
        )
        peers = [await sim.start(number) for number in range(4)]
        while not (reduction := peers[0].engine and peers[0].engine.ctx and peers[0].engine.ctx.aggregator.reduction):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        sim.kill(next(peer.number for peer in peers[1:] if peer.id != reduction.roster.ballot.leader))
        await sim.until_round(2)
        await sim.finish()
        sim.check()
        assert [event.chunks for event in peers[0].events_of(events.ChunkTakenOver)] == (
            [4, 4, 4] if rule == GUARDED else []
        )

    with memoised():
        run_virtual(main())
