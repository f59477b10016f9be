"""Tests that a secure run of an earlier release adopts the common floor of its ranges by amendment."""

import asyncio

import pytest

from peers.cli.run.set_ import SetOptions
from swarm import events
from swarm.node.training.interface import Update
from swarm.round.attempts.lead import Leader
from swarm.round.outcome import AttemptError, Committed
from swarm.storage.head import Head
from swarm.vector.secure_codes import unpack_ranges
from tests.charters import CHUNK_ELEMENTS, founded_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.consortium import Consortium
from tests.simulated.swarm_helpers import in_virtual_time, swarm_events
from tests.simulation import FakeTrainer

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

BLOCKS = 2


async def start_run_with_an_idle_block(monkeypatch: pytest.MonkeyPatch) -> Consortium:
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
    return run


@in_virtual_time
async def test_idle_block_gets_a_wide_range_after_the_amendment_and_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    run = await start_run_with_an_idle_block(monkeypatch)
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


@in_virtual_time
async def test_value_that_is_proposed_again_keeps_the_ranges_of_its_own_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """All vote for a value, and no leader commits it until the members have signed the amendment."""
    run = await start_run_with_an_idle_block(monkeypatch)
    real_commit = Leader.commit

    async def commit(leader: Leader) -> Committed:
        if not leader._ctx.replica.attempt_documents:
            raise AttemptError("the certificate is lost")
        monkeypatch.setattr(Leader, "commit", real_commit)
        return await real_commit(leader)

    monkeypatch.setattr(Leader, "commit", commit)
    while not swarm_events(run, events.RoundInDoubt):  # noqa: ASYNC110 - polling costs nothing in virtual time
        await asyncio.sleep(0.5)
    round_in_doubt = run.committed(0) + 1
    await run.amend(SetOptions(widens_ranges=True), signers=[0, 1, 2])
    await run.until_round(round_in_doubt + 1)

    assert run.decided(0, round_in_doubt).value.epoch == 0
    assert not run.decided(0, round_in_doubt).value.keeps_base
    assert run.rules.epoch == 1
    await run.finish()
