"""Tests that rounds give nearly the same base whether updates, residuals and results are in files or in memory."""

from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import needs
from swarm.charter.manifest import Charter, SecureSum
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.vector.bfloat16 import Bfloat16FileVector
from tests.simulated.chaos.invariants import check_all
from tests.simulation import FakeTrainer, Simulation, make_charter, with_timed_rounds

ROUNDS = 5


def with_fragments(charter: Charter) -> Charter:
    training = msgspec.structs.replace(charter.training, fragments=2)
    return needs.with_needs(msgspec.structs.replace(charter, training=training))


CHARTERS = {
    "plain": make_charter(3),
    "secure": make_charter(3, aggregation=SecureSum(block_elements=64, initial_rms=0.1), min_contributors=3),
    "auxiliary": with_fragments(with_timed_rounds(make_charter(3), is_guarded=True)),
}


def moved_by_rounds(charter: Charter, placement: Placement = IN_MEMORY) -> np.ndarray:
    """The change of the Shared Base. Under a committee, the first peer is an auxiliary one."""

    async def main() -> np.ndarray:
        sim = Simulation(charter, seed=1, rounds=ROUNDS)
        sim.placement = placement
        for number in range(3):
            await sim.start(number, trains=number > 0 or charter.quorum.kind != "committee")
        await sim.until_round(ROUNDS)
        check_all(sim)
        assert len(sim.peers[1].events_of(events.RoundCommitted)[-1].contributors) >= 2
        engine = sim.peers[1].engine
        assert engine is not None
        return engine.head.base_N[:] - sim.initial_weights()

    return run_virtual(main())


@pytest.mark.parametrize("name", CHARTERS)
def test_files_differ_from_memory_only_by_bfloat16_rounding_of_updates(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_memory_N = moved_by_rounds(CHARTERS[name])
    made = FakeTrainer.make_update

    def in_a_file(self: FakeTrainer, head: Head) -> Update:
        update = made(self, head)
        with (tmp_path / "update").open("w+b") as file:
            update_N = Bfloat16FileVector(file.fileno(), update.update_N.size, tmp_path)
        (tmp_path / "update").unlink()
        update_N[:] = update.update_N[:]
        return replace(update, update_N=update_N)

    monkeypatch.setattr(FakeTrainer, "make_update", in_a_file)
    in_files_N = moved_by_rounds(CHARTERS[name], IN_FILES)
    assert 0 < np.linalg.norm(in_files_N - in_memory_N) < 0.01 * np.linalg.norm(in_memory_N)
