"""Tests that rounds give nearly the same base whether updates, residuals and results are in files or in memory."""

from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import needs
from swarm.charter.manifest import Charter
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.vector.bfloat16 import Bfloat16FileVector
from tests.charters import consortium_charter, open_charter
from tests.simulated.chaos.invariants import check_all
from tests.simulated.swarm_helpers import round_context
from tests.simulation import FakeTrainer, Simulation

ROUNDS = 5


def with_two_fragments(charter: Charter) -> Charter:
    training = msgspec.structs.replace(charter.training, fragments=2)
    return needs.with_needs(msgspec.structs.replace(charter, training=training))


CHARTERS = {
    "plain": consortium_charter(genesis=3),
    "secure": consortium_charter(genesis=3, is_secure=True),
    "public": with_two_fragments(open_charter(genesis=3)),
}


async def train_three_peers(charter: Charter, placement: Placement) -> np.ndarray:
    """Return the change of the Shared Base. In a public run, peer 0 is a server that does not train."""
    sim = Simulation(charter, seed=1, rounds=ROUNDS)
    sim.placement = placement
    await sim.start(0, trains=charter.quorum.kind != "committee")
    await sim.start(1)
    await sim.start(2)

    await sim.until_round(ROUNDS)

    check_all(sim)
    assert len(sim.peers[1].events_of(events.RoundCommitted)[-1].contributors) >= 2
    return round_context(sim, 1).head.base_N[:] - sim.initial_weights()


@pytest.mark.parametrize("kind", CHARTERS)
def test_files_differ_from_memory_only_by_bfloat16_rounding_of_updates(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_update_in_memory = FakeTrainer.make_update

    def make_update_in_file(trainer: FakeTrainer, head: Head) -> Update:
        update = make_update_in_memory(trainer, head)
        with (tmp_path / "update").open("w+b") as file:
            update_N = Bfloat16FileVector(file.fileno(), update.update_N.size, tmp_path)
        (tmp_path / "update").unlink()  # the vector keeps its file open, and the next update gets a new one
        update_N[:] = update.update_N[:]
        return replace(update, update_N=update_N)

    in_memory_N = run_virtual(train_three_peers(CHARTERS[kind], IN_MEMORY))
    monkeypatch.setattr(FakeTrainer, "make_update", make_update_in_file)
    in_files_N = run_virtual(train_three_peers(CHARTERS[kind], IN_FILES))

    assert 0 < np.linalg.norm(in_files_N - in_memory_N) < 0.01 * np.linalg.norm(in_memory_N)
