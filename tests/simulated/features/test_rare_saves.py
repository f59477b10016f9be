"""Tests that a peer whose state exceeds the disk write budget saves rarely, and loses only its residual in a crash.

The budget spares a volunteer's SSD. The residual holds what rounds have not yet taken of the peer's updates. Peer 0 is
the run's server, to which the budget does not apply.
"""

import asyncio

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.node.lifecycle.stopping import leave
from swarm.storage import write_budget
from swarm.storage.residual import read_saved_residual
from tests.long import LONG
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import SHORT_ROUND_S, small_public_charter
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import SimPeer

CHECKPOINT_INTERVAL = 10
CHARTER = small_public_charter(chunks=2)
STATE_BYTES = Run(CHARTER).state_bytes
"""The Shared Base and the outer momentum, in float32."""


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow just over one checkpoint in `CHECKPOINT_INTERVAL` rounds."""
    checkpoints_a_day = write_budget.DAY_S / ((CHECKPOINT_INTERVAL - 0.5) * SHORT_ROUND_S)
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", STATE_BYTES * checkpoints_a_day)


def newest_checkpoint(peer: SimPeer) -> int:
    return max(peer.store.snapshots(), default=0)


def checkpoint_interval(peer: SimPeer) -> int:
    newest, previous = peer.store.snapshots()[:2]
    return newest - previous


def has_saved_residual(peer: SimPeer) -> bool:
    return peer.store.load_residual(offset=0, length=1) is not None


@LONG
def test_checkpoints_keep_to_the_budget_and_a_crash_is_replayed_from_the_disk() -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat=[2], rounds=1, charter=CHARTER)
        volunteer = sim.peers[2]
        await wait_until(lambda: newest_checkpoint(volunteer) > 5)
        checkpoint = newest_checkpoint(volunteer)
        assert checkpoint_interval(volunteer) == CHECKPOINT_INTERVAL

        # Nothing more is saved until the next checkpoint is due.
        crash_round = checkpoint + CHECKPOINT_INTERVAL - 1
        await wait_until(lambda: sim.committed(2) == crash_round)
        assert newest_checkpoint(volunteer) == checkpoint
        assert not has_saved_residual(volunteer)
        assert checkpoint_interval(sim.peers[0]) == 6  # the server saves more often, since others need its old states

        sim.kill(2)
        volunteer.event_log.clear()
        await sim.start(2, dialable=False)
        await run_more_rounds(sim, 3)

        assert volunteer.events_of(events.StateReady)[0].round >= crash_round
        assert not volunteer.events_of(events.StateProgress)  # it has downloaded nothing
        assert 2 in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_clean_stop_saves_all_and_the_next_start_uses_the_residual_once() -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat=[2], charter=CHARTER)
        volunteer = sim.peers[2]

        await say_goodbye(sim, 2)
        saved = await read_saved_residual(volunteer.store.load_residual, sim.run_info.fragments)
        assert saved is not None
        assert saved.round == newest_checkpoint(volunteer) == sim.committed(2)
        residual_N = await saved.residual.values(0)
        assert residual_N.any()

        # The next start loads the residual and removes its file, so that a crash cannot add it a second time.
        await sim.start(2, dialable=False)
        await wait_until(lambda: not has_saved_residual(volunteer), every_s=0.01)
        assert volunteer.engine is not None
        assert volunteer.engine.training is not None
        assert (await volunteer.engine.training.updates._residual.values(0) == residual_N).all()
        await run_more_rounds(sim, 2)
        assert not has_saved_residual(volunteer)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_node_that_leaves_waits_for_a_slow_disk() -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=3, behind_nat=[3], charter=CHARTER)
        volunteer = sim.peers[3]
        assert volunteer.engine is not None
        assert volunteer.task is not None
        volunteer.task.cancel()
        await asyncio.wait([volunteer.task])
        sim.write_s = lambda: 10.0
        reported = list[events.AnyEvent]()

        await leave(volunteer.engine, reported.append)

        assert [type(event) for event in reported] == [events.LastSaveBegan]
        assert volunteer.store.load_residual(offset=0, length=1)
        assert newest_checkpoint(volunteer) == volunteer.engine.head.round

        sim.write_s = lambda: 0.0
        sim.kill(3)
        await finish_and_check(sim)

    run_virtual(main())
