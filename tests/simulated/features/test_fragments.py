"""Tests of contiguous fragments with very different update sizes, and of rounds with many chunks.

Each round averages one fragment of the model, in turn. A contiguous fragment consists of neighbouring layers, so its
updates can be far larger or smaller than those of the next. That must upset neither the guards, which limit updates by
earlier ones, nor a secure sum, which chooses its range of values from earlier rounds.
"""

from collections.abc import Callable
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Training
from swarm.charter.needs import with_needs
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.stored_chain import Archive
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.features.helpers import events_of_all_peers
from tests.simulated.swarm_helpers import finish_and_check, round_context, wait_until
from tests.simulation import FakeTrainer, Simulation

CHUNK_ELEMENTS = 2048
FOR_BOTH_AGGREGATIONS = pytest.mark.parametrize("is_secure", [False, True], ids=["guarded", "secure"])


def committed_mean_sizes(
    *, is_secure: bool, fragments: int, rounds: int, update_size: Callable[[int, int], float]
) -> list[float]:
    """Run three peers, check that every round counts them all, and return the size of each round's mean.

    All updates have the same random signs, and the magnitude `update_size(round_number, peer)`.
    """
    elements = (2 * fragments - 1) * CHUNK_ELEMENTS
    charter = consortium_charter(
        3, elements=elements, chunk_elements=CHUNK_ELEMENTS, codec="float32", is_secure=is_secure
    )
    charter = with_needs(replace(charter, training=Training(fragments=fragments, fragment_layout="contiguous")))
    if is_secure:
        charter = change_charter(charter, aggregation={"initial_rms": 0.01, "floor_rms": 1e-9})
    signs_N = np.random.default_rng(0).choice(np.float32([-1, 1]), elements)
    sim = Simulation(charter, rounds=rounds)

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        peer = next(number for number in sim.trainers if sim.trainers[number] is trainer)
        return Update(signs_N * np.float32(update_size(head.round + 1, peer)), tokens=1000)

    async def main() -> None:
        for number in range(3):
            await sim.start(number, training_s=lambda: 1.0)
        await sim.until_round(rounds)
        await finish_and_check(sim)

    with patch.object(FakeTrainer, "make_update", make_update):
        run_virtual(main())
    assert not events_of_all_peers(sim, events.RoundAborted)
    assert not events_of_all_peers(sim, events.OwnerRefused)

    archive = Archive(sim.run_info, sim.peers[0].store)
    sizes = []
    for round_number in range(1, rounds + 1):
        decided = sim.decided(0, round_number)
        assert len(decided.trained) == 3
        mean_n = np.frombuffer(archive.result(decided.value, decided.digest, chunk=0), np.float32)
        sizes.append(float(mean_n @ signs_N[:CHUNK_ELEMENTS]) / CHUNK_ELEMENTS)
    return sizes


def test_lone_peer_that_trains_previously_idle_layers_counts_in_full() -> None:
    """Only the first of ten fragments is busy, until one peer also trains the last, in round 20."""
    busy_size = 0.03

    def update_size(round_number: int, peer: int) -> float:
        is_first_fragment = round_number % 10 == 1
        is_lone_update = round_number == 20 and peer == 0
        return busy_size if is_first_fragment or is_lone_update else 1e-6

    sizes = committed_mean_sizes(is_secure=False, fragments=10, rounds=20, update_size=update_size)

    assert sizes[-1] == pytest.approx(busy_size / 3, rel=0.01)


@FOR_BOTH_AGGREGATIONS
def test_a_fragment_that_everybody_freezes_costs_no_round(is_secure: bool) -> None:
    update_sizes = [0.01, 0.01, 0.0, 0.01, 0.0, 0.01]

    sizes = committed_mean_sizes(
        is_secure=is_secure,
        fragments=2,
        rounds=6,
        update_size=lambda round_number, _: update_sizes[(round_number - 1) % 6],
    )

    assert sizes == pytest.approx(update_sizes, abs=1e-4)


def test_each_fragment_of_a_secure_sum_has_its_own_ranges() -> None:
    """The first round has only a share of the steps, so it must not narrow the range of its fragment."""
    update_sizes = [1e-4, 1e-3, 0.05, 1e-3, 0.3, 1e-3, 1.0]

    sizes = committed_mean_sizes(
        is_secure=True, fragments=2, rounds=7, update_size=lambda round_number, _: update_sizes[(round_number - 1) % 7]
    )

    assert sizes[1:] == pytest.approx(update_sizes[1:], rel=0.05)


@FOR_BOTH_AGGREGATIONS
def test_round_of_many_chunks_survives_an_owners_death_with_few_events(
    monkeypatch: pytest.MonkeyPatch, is_secure: bool
) -> None:
    monkeypatch.setattr("swarm.vector.threads._MIN_PIECE_ELEMENTS", 2**20)

    async def main() -> None:
        charter = consortium_charter(
            4, elements=24 * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS, is_secure=is_secure
        )
        sim = Simulation(with_needs(charter), rounds=2)
        peers = [await sim.start(number) for number in range(4)]
        engine = peers[0].engine
        await wait_until(lambda: engine.ctx and engine.ctx.aggregator.reduction, every_s=0.001)

        leader = round_context(sim, 0).aggregator.reduction.roster.ballot.leader
        sim.kill(next(peer.number for peer in peers[1:] if peer.id != leader))
        await sim.until_round(2)
        await finish_and_check(sim)

        # The dead owner's six chunks go to three others, with one event for each.
        taken_over = [event.chunks for event in peers[0].events_of(events.ChunkTakenOver)]
        assert taken_over == [2, 2, 2]

    run_virtual(main())
