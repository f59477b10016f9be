"""Tests that peers train again for a round in which every update has diverged."""

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.node.training.interface import Update
from swarm.node.training.update_states import TOO_LARGE
from swarm.storage.head import Head
from tests.simulation import FakeTrainer, Simulation, make_charter


@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("value", [np.nan, 1e6])
def test_run_continues_after_every_update_of_a_round_diverges(
    peers: int, value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Diverging(FakeTrainer):
        has_diverged = False

        def make_update(self, head: Head) -> Update:
            update = super().make_update(head)
            if head.round == 2 and not self.has_diverged:
                update.update_N[7], self.has_diverged = value, True
            return update

    monkeypatch.setattr("tests.simulation.FakeTrainer", Diverging)

    async def main() -> None:
        sim = Simulation(make_charter(peers))
        for number in range(peers):
            await sim.start(number, training_s=lambda: 1.0)
        await sim.until_round(5, within_s=60)
        for peer in sim.peers.values():
            assert [(late.round, late.kept, late.reason) for late in peer.events_of(events.UpdateLate)] == [
                (3, False, TOO_LARGE)
            ]
            assert len(peer.events_of(events.RoundCommitted)[-1].contributors) == peers
        await sim.finish()
        sim.check()

    run_virtual(main())
