"""Tests that a peer whose state exceeds the disk write budget saves rarely, and loses only its residual in a crash."""

import asyncio

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.node.lifecycle.stopping import leave
from swarm.storage import write_budget
from swarm.storage.residual import read_saved_residual
from tests.long import LONG
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import ELEMENTS

EVERY_ROUNDS = 12


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The state has a base and a momentum."""
    monkeypatch.setattr(
        write_budget, "BYTES_A_DAY", 8 * ELEMENTS * write_budget.DAY_S / ((EVERY_ROUNDS - 0.5) * ROUND_S)
    )


@LONG
def test_checkpoints_keep_to_the_budget_and_a_crash_is_replayed_from_the_disk() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat=[2], rounds=1)
        server = sim.peers[0]
        pc = sim.peers[2]
        await wait_until(lambda: pc.store.snapshots()[:1] > [5])
        newest = pc.store.snapshots()[0]
        assert newest - pc.store.snapshots()[1] == EVERY_ROUNDS
        await wait_until(lambda: sim.committed(2) == newest + EVERY_ROUNDS - 1)
        assert (pc.store.snapshots()[0], pc.store.load_residual(0, 1)) == (newest, None)
        assert server.store.snapshots()[0] - server.store.snapshots()[1] == 6, "others take old states from it"
        sim.kill(2)
        pc.event_log.clear()
        await sim.start(2, dialable=False)
        await run_more_rounds(sim, 3)
        assert pc.events_of(events.StateReady)[0].round >= newest + EVERY_ROUNDS - 1
        assert not pc.events_of(events.StateProgress)
        assert 2 in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_clean_stop_saves_all_and_the_next_start_uses_the_residual_once() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat=[2])
        pc = sim.peers[2]
        await say_goodbye(sim, 2)
        left = await read_saved_residual(pc.store.load_residual, sim.run_info.fragments)
        assert left is not None
        assert left.round == pc.store.snapshots()[0] == sim.committed(2)
        residual_N = await left.residual.values(0)
        assert residual_N.any()
        await sim.start(2, dialable=False)
        await wait_until(lambda: pc.store.load_residual(0, 1) is None, every_s=0.01)
        assert pc.engine is not None
        assert pc.engine.training is not None
        assert (await pc.engine.training.updates._residual.values(0) == residual_N).all()
        await run_more_rounds(sim, 2)
        assert pc.store.load_residual(0, 1) is None, "a crash now finds nothing to add again"
        await finish_and_check(sim)

    run_virtual(main())


def test_a_node_that_leaves_waits_for_a_slow_disk() -> None:
    async def main() -> None:
        sim = await start_timed_run(3, behind_nat=[3])
        pc = sim.peers[3]
        reported = list[events.AnyEvent]()
        assert pc.engine is not None
        assert pc.task is not None
        pc.task.cancel()
        await asyncio.wait([pc.task])
        sim.write_s = lambda: 10.0
        await leave(pc.engine, reported.append)
        assert [type(event) for event in reported] == [events.LastSaveBegan]
        assert pc.store.load_residual(0, 1)
        assert pc.store.snapshots()[0] == pc.engine.head.round
        sim.write_s = lambda: 0.0
        sim.kill(3)
        await finish_and_check(sim)

    run_virtual(main())
