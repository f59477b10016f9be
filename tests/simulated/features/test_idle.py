"""Tests that a peer with an idle trainer, such as a cluster's gateway without a job, keeps voting and delays no round.

A node learns that its trainer is idle through `set_idle`. The tests reach into `FakeTrainer` to stop it from handing
over updates. A secure sum needs the updates of three members.
"""

import asyncio

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.gateway.folder import SILENT_AFTER_S
from swarm import events
from swarm.charter.manifest import MEASURED_DEADLINES, Charter
from tests.charters import consortium_charter
from tests.long import LONG, lab_after
from tests.simulated.features.helpers import (
    ONE_CHUNK,
    wait_for_rounds_with_updates,
)
from tests.simulated.swarm_helpers import finish_and_check, wait_until
from tests.simulation import FakeTrainer, SimPeer, Simulation

MIN_TRAINERS = 3


def secure_charter_of(members: int) -> Charter:
    return consortium_charter(genesis=members, members=members, is_secure=True, elements=ONE_CHUNK)


async def start_peers(sim: Simulation, count: int) -> list[SimPeer]:
    return [await sim.start(number, training_s=lambda: 3.0) for number in range(count)]


def withhold_updates(trainer: FakeTrainer) -> None:
    trainer._hand_over = lambda: None


def resume_updates(trainer: FakeTrainer) -> None:
    """Undo `withhold_updates`, and begin a new step, which ends at once if the node asks for the update."""
    del trainer._hand_over

    def finish() -> None:
        trainer._step.cancel()
        trainer._hand_over()

    trainer.finish = finish
    trainer._step.cancel()
    trainer._step = asyncio.create_task(trainer._make_step())


@LONG
@pytest.mark.parametrize("round_seconds", [0.0, 5.0], ids=["untimed", "timed"])
@pytest.mark.parametrize(("members", "idle_members"), lab_after(2, [(4, 1), (3, 1), (7, 4), (3, 3)]))
def test_idle_members_vote_and_count_soon_after_their_return(
    members: int, idle_members: int, round_seconds: float
) -> None:
    async def main() -> None:
        charter = secure_charter_of(members)
        sim = Simulation(replace(charter, training=replace(charter.training, round_seconds=round_seconds)), seed=1)
        peers = await start_peers(sim, members)
        await sim.until_round(2, within_s=60.0)
        await wait_until(lambda: all(not peer.engine.training.offer for peer in peers))  # no update is under way
        idle_peers = peers[:idle_members]
        busy_members = members - idle_members

        # Some trainers are idle for half a minute.
        for peer in idle_peers:
            sim.trainers[peer.number].is_prompt = True
            peer.engine.training.set_idle(is_idle=True)
            withhold_updates(sim.trainers[peer.number])
        rounds_before = len(peers[-1].events_of(events.RoundCommitted))
        await asyncio.sleep(30.0)

        rounds_meanwhile = peers[-1].events_of(events.RoundCommitted)[rounds_before:]
        if busy_members >= MIN_TRAINERS:
            assert len(rounds_meanwhile) >= 5
        else:
            assert not rounds_meanwhile
        for committed in rounds_meanwhile:
            assert len(committed.peers) == committed.voters == members
            assert len(committed.trained) == busy_members
        assert all(len(peer.events_of(events.RoundAborted)) <= 1 for peer in peers)
        warnings = [note for note in peers[-1].events_of(events.Note) if "too few train" in note.text and note.holds_up]
        assert len(warnings) == (1 if 0 < busy_members < MIN_TRAINERS else 0)
        assert all(late.kept for late in peers[0].events_of(events.UpdateLate))

        # They return.
        for peer in idle_peers:
            peer.engine.training.set_idle(is_idle=False)
            resume_updates(sim.trainers[peer.number])
        await wait_for_rounds_with_updates(sim, count=2, within_s=30.0)

        assert len(peers[0].events_of(events.RoundCommitted)[-1].trained) == members
        await finish_and_check(sim)

    run_virtual(main())


def test_a_job_that_takes_long_to_load_holds_the_run_up_only_once() -> None:
    async def main() -> None:
        sim = Simulation(
            replace(consortium_charter(genesis=4, members=4, elements=ONE_CHUNK), deadlines=MEASURED_DEADLINES), seed=1
        )
        gateway = (await start_peers(sim, 4))[0]
        await sim.until_round(2, within_s=60.0)

        # A new job has announced itself, but sends no update.
        withhold_updates(sim.trainers[gateway.number])
        gateway.engine.training.set_idle(is_idle=True)
        gateway.engine.training.set_idle(is_idle=False)
        await sim.until_round(8, within_s=60.0)

        assert {len(committed.peers) for committed in gateway.events_of(events.RoundCommitted)} == {4}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("gateway_number", lab_after(1, range(4)))
@pytest.mark.parametrize("into_round_s", lab_after(2, [2.9, 1.7, 0.1, 1.0, 2.3]))
def test_slower_job_can_replace_a_dead_one_at_any_time_in_a_round(gateway_number: int, into_round_s: float) -> None:
    async def main() -> None:
        sim = Simulation(replace(secure_charter_of(members=4), deadlines=MEASURED_DEADLINES), seed=1)
        gateway = (await start_peers(sim, 4))[gateway_number]
        await sim.until_round(5, within_s=60.0)
        trainer = sim.trainers[gateway_number]

        # The job dies, and the gateway notices its silence.
        await asyncio.sleep(into_round_s - 0.1)
        trainer.is_prompt = True
        withhold_updates(trainer)
        await asyncio.sleep(SILENT_AFTER_S)
        gateway.engine.training.set_idle(is_idle=True)
        await sim.until_round(8, within_s=30.0)

        # A new job starts, and hands over an update after ten seconds.
        await asyncio.sleep(into_round_s)
        gateway.engine.training.set_idle(is_idle=False)
        await asyncio.sleep(10.0)
        FakeTrainer._hand_over(trainer)
        await wait_until(lambda: len(gateway.events_of(events.RoundCommitted)[-1].trained) == 4)

        all_rounds = gateway.events_of(events.RoundCommitted)
        assert all_rounds[-1].round <= 10
        assert all(len(committed.peers) == committed.voters == 4 for committed in all_rounds)
        await finish_and_check(sim)

    run_virtual(main())
