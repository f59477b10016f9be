"""Tests that a peer deletes the results of rounds with withdrawn data, although it crashes or is offline.

Four members have a peer each. Member 0 withdraws data, and the tests watch the peer of member 3.
"""

import asyncio
from unittest.mock import patch

import pytest

from swarm.storage.memory_store import MemoryStore
from tests.long import LONG, long_after
from tests.simulated.consortium import Consortium, start_consortium
from tests.simulated.swarm_helpers import has_noted, in_virtual_time, round_context, wait_until
from tests.simulation import FakeTrainer

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

WATCHED = 3
SIGNERS = [0, 1, 2]
FIRST_AFFECTED = 2
REPORT = "has deleted its checkpoints"


def files_of(run: Consortium) -> MemoryStore:
    return run.peers[WATCHED].disk.files


async def withdraw(run: Consortium) -> set[str]:
    """Withdraw data, and return the names of the watched peer's results that have seen it."""
    await run.until_round(FIRST_AFFECTED + 1, WATCHED)
    await run.withdraw(0, first_round=FIRST_AFFECTED)
    affected = set(files_of(run).abandoned_files(FIRST_AFFECTED - 1))
    assert len(affected) >= 2
    return affected


async def check_cleaned_up(run: Consortium, affected: set[str]) -> None:
    """Check that the watched peer takes part in the new chain, and has none of the affected results."""
    await run.train(1)
    await run.until_round(run.committed(0) + 1, WATCHED)
    files = files_of(run)
    assert round_context(run, WATCHED).voter_set.term == round_context(run, 0).voter_set.term
    assert affected.isdisjoint(files.abandoned_files(0))
    assert files.load_cleanup() is None
    assert has_noted(run, WATCHED, REPORT)
    assert not run.errors


@pytest.mark.parametrize("moment", long_after(1, ["files partly deleted", "planned", "records partly set aside"]))
@in_virtual_time
async def test_cleanup_survives_a_crash(moment: str) -> None:
    run = await start_consortium(4)
    affected = await withdraw(run)
    files = files_of(run)
    last_round = run.committed(WATCHED)
    has_come = {
        "planned": lambda: files.load_cleanup() is not None,
        "records partly set aside": lambda: files.load_record(last_round) is None,
        "files partly deleted": lambda: not affected.issubset(files.abandoned_files(0)),
    }[moment]

    def crash(number: int) -> None:
        if number == WATCHED and has_come():
            run.on_write = None
            run.kill(WATCHED)

    run.on_write = crash
    await run.roll_back(FIRST_AFFECTED - 1, SIGNERS)
    await wait_until(lambda: not run.is_alive(WATCHED))
    assert not affected.isdisjoint(files.abandoned_files(0))
    await asyncio.sleep(10.0)
    with patch.object(FakeTrainer, "begin", autospec=True, side_effect=FakeTrainer.begin) as begin:
        await run.join(WATCHED)
        await check_cleaned_up(run, affected)

    # A real trainer may have loaded the optimizer's state of the old chain before the node deleted it.
    requests = [call.kwargs for call in begin.call_args_list if call.args[0] is run.trainers[WATCHED]]
    assert any(request["is_fresh"] for request in requests)


@in_virtual_time
async def test_offline_peer_cleans_up_although_it_hears_only_of_a_later_rollback() -> None:
    run = await start_consortium(4)
    affected = await withdraw(run)
    run.kill(WATCHED)
    await run.roll_back(FIRST_AFFECTED - 1, SIGNERS)
    await run.train()
    await run.roll_back(run.committed(0) - 1, SIGNERS)

    await run.join(WATCHED)

    await check_cleaned_up(run, affected)


@in_virtual_time
async def test_peer_that_starts_again_before_the_first_record_keeps_the_new_chains_results() -> None:
    run = await start_consortium(4)
    await withdraw(run)
    rollback = asyncio.create_task(run.roll_back(FIRST_AFFECTED - 1, SIGNERS))
    await wait_until(lambda: has_noted(run, WATCHED, REPORT))
    rollback.cancel()
    for number in (1, 2, WATCHED):
        run.kill(number)
    assert files_of(run).load_record(FIRST_AFFECTED) is None
    voted_digest = bytes(32)
    await files_of(run).save_results(FIRST_AFFECTED, voted_digest, [b"means"])

    await run.join(WATCHED)
    peer = run.peers[WATCHED]
    # A real node catches up before its first round, and thereby follows the stored restart again.
    with patch.object(peer.engine, "run", lambda *_, **__: peer.engine.catch_up()):
        await peer.task

    assert files_of(run).load_result(FIRST_AFFECTED, voted_digest, 0, 5) == b"means"


@LONG
@in_virtual_time
async def test_rollback_of_a_retrained_chain_deletes_nothing() -> None:
    run = await start_consortium(4)
    affected = await withdraw(run)
    await run.roll_back(FIRST_AFFECTED - 1, SIGNERS)
    await check_cleaned_up(run, affected)
    clean = set(files_of(run).abandoned_files(0))

    await run.roll_back(0, SIGNERS)
    await run.until_round(1, WATCHED)
    await wait_until(lambda: round_context(run, WATCHED).voter_set.term == round_context(run, 0).voter_set.term)

    assert clean <= set(files_of(run).abandoned_files(0))
