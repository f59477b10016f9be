"""Tests that a peer with an idle trainer, such as a gateway without a job, keeps voting and delays no round."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.gateway.folder import SILENT_AFTER_S
from swarm import events
from swarm.charter.manifest import MEASURED_DEADLINES, SecureSum
from tests.long import LONG, lab_after
from tests.simulated.features.secure_runs import wait_for_rounds_with_updates
from tests.simulated.swarm_helpers import finish_and_check, wait_until
from tests.simulation import REGIONS, FakeTrainer, Simulation, make_charter


@LONG
@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(("members", "idle"), lab_after(2, [(4, 1), (3, 1), (7, 4), (3, 3)]))
def test_idle_members_vote_and_count_soon_after_their_return(members: int, idle: int, is_timed: bool) -> None:
    async def main() -> None:
        rule = SecureSum(block_elements=64, initial_rms=0.1)
        charter = make_charter(members, members=members, aggregation=rule, regions=REGIONS[:1])
        sim = Simulation(replace(charter, training=replace(charter.training, round_seconds=5.0 * is_timed)), seed=1)
        peers = [await sim.start(number, training_s=lambda: 3.0) for number in range(members)]
        await sim.until_round(2, within_s=60.0)
        await wait_until(lambda: all(not peer.engine.training.offer for peer in peers))
        links = [peer.engine.training for peer in peers[:idle]]
        trainers = [link.updates._trainer for link in links]
        hand_over = FakeTrainer._hand_over
        for link, trainer in zip(links, trainers, strict=True):
            trainer.is_prompt = True
            link.set_idle(is_idle=True)
        before = len(peers[-1].events_of(events.RoundCommitted))
        with patch.object(FakeTrainer, "_hand_over", lambda self: self in trainers or hand_over(self)):
            await asyncio.sleep(60.0)
        meanwhile = peers[-1].events_of(events.RoundCommitted)[before:]
        assert len(meanwhile) >= 10 if members - idle >= 3 else not meanwhile
        assert all((len(each.peers), each.voters, len(each.trained)) == (members, members, 3) for each in meanwhile)
        assert not any(peer.events_of(events.RoundAborted)[1:] for peer in peers)
        reported = [note for note in peers[-1].events_of(events.Note) if "too few train" in note.text and note.holds_up]
        assert len(reported) == (0 < members - idle < 3)
        assert all(each.kept for each in peers[0].events_of(events.UpdateLate))
        for link, trainer in zip(links, trainers, strict=True):
            link.set_idle(is_idle=False)
            trainer._step.cancel()
            trainer.finish = lambda trainer=trainer: (trainer._step.cancel(), trainer._hand_over())
            trainer._step = asyncio.create_task(trainer._make_step())
        await wait_for_rounds_with_updates(sim, 2, within_s=30.0)
        assert len(peers[0].events_of(events.RoundCommitted)[-1].trained) == members
        await finish_and_check(sim)

    run_virtual(main())


def test_a_long_load_holds_the_run_up_only_once() -> None:
    async def main() -> None:
        sim = Simulation(replace(make_charter(4, members=4), deadlines=MEASURED_DEADLINES), seed=1)
        peers = [await sim.start(each, training_s=lambda: 3.0) for each in range(4)]
        await sim.until_round(2, within_s=60.0)
        link = peers[0].engine.training
        link.updates._trainer._hand_over = lambda: None
        for is_idle in (True, False):
            link.set_idle(is_idle=is_idle)
        await sim.until_round(8, within_s=60.0)
        assert {len(each.peers) for each in peers[0].events_of(events.RoundCommitted)} == {4}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("number", lab_after(1, range(4)))
@pytest.mark.parametrize("after_s", lab_after(2, [2.9, 1.7, 0.1, 1.0, 2.3]))
def test_slower_job_can_replace_a_dead_one_at_any_time_in_a_round(number: int, after_s: float) -> None:
    async def main() -> None:
        rule = SecureSum(block_elements=64, initial_rms=0.1)
        charter = make_charter(4, members=4, aggregation=rule, regions=REGIONS[:1])
        sim = Simulation(replace(charter, deadlines=MEASURED_DEADLINES), seed=1)
        peer = [await sim.start(each, training_s=lambda: 3.0) for each in range(4)][number]
        await sim.until_round(5, within_s=60.0)
        await asyncio.sleep(after_s - 0.1)
        link = peer.engine.training
        trainer = peer.engine.training.updates._trainer
        trainer.is_prompt, trainer._hand_over = True, lambda: None
        await asyncio.sleep(SILENT_AFTER_S)
        link.set_idle(is_idle=True)
        await sim.until_round(8, within_s=30.0)
        await asyncio.sleep(after_s)
        link.set_idle(is_idle=False)
        await asyncio.sleep(10.0)  # its first step
        FakeTrainer._hand_over(trainer)
        await wait_until(lambda: len(peer.events_of(events.RoundCommitted)[-1].trained) == 4)
        committed = peer.events_of(events.RoundCommitted)
        assert committed[-1].round <= 10
        assert {(len(each.peers), each.voters) for each in committed} == {(4, 4)}
        await finish_and_check(sim)

    run_virtual(main())
