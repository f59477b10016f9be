"""Tests that a secure run of an earlier release adopts the common floor of its ranges by amendment."""

import pytest

from peers.cli.run.set_ import SetOptions
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.secure_codes import unpack_ranges
from tests.charters import CHUNK_ELEMENTS, founded_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.consortium import Consortium
from tests.simulated.swarm_helpers import in_virtual_time
from tests.simulation import FakeTrainer

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

BLOCKS = 2


@in_virtual_time
async def test_idle_block_gets_a_wide_range_after_the_amendment_and_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    real_make_update = FakeTrainer.make_update

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        update = real_make_update(trainer, head)
        update.update_N[CHUNK_ELEMENTS:] = 0
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_update)
    charter = change_charter(
        founded_charter("secure"), training={"fragments": 1}, aggregation={"floor_steps": 0, "floor_rms": 1e-9}
    )
    run = Consortium(shrink_charter(charter, chunks=BLOCKS))
    for number in range(4):
        await run.start(number)
    await run.until_round(2)
    before = run.decided(0, 2)

    # One peer replays the rounds around the amendment, and another restarts after it.
    run.kill(3)
    await run.amend(SetOptions(widens_ranges=True), signers=[0, 1, 2])
    await run.start(3)
    await run.until_round(run.committed(0) + 2)
    run.kill(1)
    await run.start(1)
    last_round = run.committed(0) + 4
    await run.until_round(last_round)
    after = run.decided(1, last_round)

    _, idle_range_before = unpack_ranges(before.value.ranges, BLOCKS)
    trained_range_after, idle_range_after = unpack_ranges(after.value.ranges, BLOCKS)
    assert idle_range_before < 1e-8
    assert idle_range_after == pytest.approx(trained_range_after / BLOCKS**0.5, rel=2**-7)
    assert len(after.counted) == 4
    run.check()
    await run.finish()
