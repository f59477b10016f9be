"""A peer whose trainer is idle, like a gateway without a job, keeps seat and vote and holds no round up."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import SecureSum
from tests.long import lab_after
from tests.simulated.features.test_any_run import rounds_of_updates
from tests.simulated.home import end, until
from tests.simulation import REGIONS, FakeTrainer, Simulation, make_charter


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(("members", "idle"), lab_after(2, [(4, 1), (3, 1), (7, 4), (3, 3)]))
def test_idle_members_vote_and_count_soon_after_their_return(members: int, idle: int, is_timed: bool) -> None:
    async def main() -> None:
        rule = SecureSum(block_elements=64, initial_rms=0.1)
        charter = make_charter(members, members=members, aggregation=rule, regions=REGIONS[:1])
        sim = Simulation(replace(charter, training=replace(charter.training, round_seconds=5.0 * is_timed)), seed=1)
        peers = [await sim.start(number, training_s=lambda: 3.0) for number in range(members)]
        await sim.until_round(2, within_s=60.0)
        await until(lambda: all(not peer.engine.training.offer for peer in peers))
        links = [peer.engine.training for peer in peers[:idle]]
        trainers, hand_over = [link.updates._trainer for link in links], FakeTrainer._hand_over
        for link, trainer in zip(links, trainers, strict=True):
            trainer.is_prompt = True
            link.set_idle(is_idle=True)
        before = len(peers[-1].of(events.RoundCommitted))
        with patch.object(FakeTrainer, "_hand_over", lambda self: self in trainers or hand_over(self)):
            await asyncio.sleep(60.0)
        meanwhile = peers[-1].of(events.RoundCommitted)[before:]
        assert len(meanwhile) >= 10 if members - idle >= 3 else not meanwhile
        assert all((len(each.peers), each.voters, len(each.trained)) == (members, members, 3) for each in meanwhile)
        assert all(each.kept for each in peers[0].of(events.UpdateLate))
        for link, trainer in zip(links, trainers, strict=True):
            link.set_idle(is_idle=False)
            trainer._step = asyncio.create_task(trainer._make_step())
        await rounds_of_updates(sim, 2, within_s=30.0)
        assert len(peers[0].of(events.RoundCommitted)[-1].trained) == members
        await end(sim)

    run_virtual(main())
