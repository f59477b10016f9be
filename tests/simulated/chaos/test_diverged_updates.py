"""Tests that peers train again for a round in which every update has diverged."""

import numpy as np
import pytest

from swarm import events
from swarm.node.training.interface import Update
from swarm.node.training.update_states import TOO_LARGE
from swarm.storage.head import Head
from tests.charters import consortium_charter
from tests.long import lab_after
from tests.simulated.swarm_helpers import finish_and_check, in_virtual_time
from tests.simulation import FakeTrainer, Simulation

DIVERGED_ROUND = 3


@pytest.mark.parametrize(("peers", "value"), lab_after(2, [(1, 1e6), (3, np.nan), (1, np.nan), (3, 1e6)]))
@in_virtual_time
async def test_run_continues_after_every_update_of_a_round_diverges(
    peers: int, value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    class TrainerThatDivergesOnce(FakeTrainer):
        has_diverged = False

        def make_update(self, head: Head) -> Update:
            update = super().make_update(head)
            if head.round + 1 == DIVERGED_ROUND and not self.has_diverged:
                update.update_N[7] = value
                self.has_diverged = True
            return update

    monkeypatch.setattr("tests.simulation.FakeTrainer", TrainerThatDivergesOnce)
    sim = Simulation(consortium_charter(peers))
    for number in range(peers):
        await sim.start(number, training_s=lambda: 1.0)

    await sim.until_round(DIVERGED_ROUND + 2, within_s=60)

    for peer in sim.peers.values():
        (uncounted_update,) = peer.events_of(events.UpdateLate)
        assert uncounted_update.round == DIVERGED_ROUND
        assert uncounted_update.reason == TOO_LARGE
        assert not uncounted_update.kept
        last_commit = peer.events_of(events.RoundCommitted)[-1]
        assert len(last_commit.contributors) == peers
    await finish_and_check(sim)
