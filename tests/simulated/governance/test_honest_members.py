"""Tests that what honest members have decided stays decided: for commands, for starting peers, and after a rollback."""

import pytest

from peers.cli.run.set_ import SetOptions
from peers.founding.hyperparameters import DAY_S
from tests.simulated.consortium import Decisions, start_consortium
from tests.simulated.swarm_helpers import in_virtual_time, run_more_rounds

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")


@in_virtual_time
async def test_admission_key_change_and_withdrawal_survive_a_rollback() -> None:
    run = await start_consortium(4)
    await run.admit(4, signers=[0, 1, 3])
    await run.train()
    await run.rekey(1)
    await run.withdraw(4)
    decided = Decisions.of(run.rules)
    assert list(decided.member_keys.values()) == [key.peer_id for key in run.keys[:5]]
    assert len(decided.withdrawals) == 1

    await run.roll_back(0, signers=[0, 1, 2])
    await run.train()

    assert Decisions.of(run.rules) == decided


@in_virtual_time
async def test_later_member_can_still_steer_after_one_of_its_sponsors_is_expelled() -> None:
    run = await start_consortium(4)
    await run.admit(4, signers=[0, 1, 3])
    await run.train()
    await run.expel(3, signers=[0, 1, 2, 4])
    await run.train()
    assert list(Decisions.of(run.rules).member_keys) == ["a", "b", "c", "e"]

    await run.withdraw(4)

    assert len(Decisions.of(run.rules).withdrawals) == 1


@in_virtual_time
async def test_peer_can_restart_in_an_extended_run_after_a_signer_of_the_extension_is_expelled() -> None:
    run = await start_consortium(4)
    await run.amend(SetOptions(days=365), signers=[0, 1, 3])
    await run.expel(3, signers=[0, 1, 2])
    await run.train()
    run.skipped_s = run.charter.run.expires - run.charter.run.created + DAY_S

    run.kill(1)
    await run.join(1)

    await run_more_rounds(run, 1, 1)
    assert not run.errors


@in_virtual_time
async def test_admission_survives_the_return_of_a_member_and_a_rollback() -> None:
    """Nobody is expelled or banned."""
    run = await start_consortium(5)
    await run.rekey(1, with_recovery_key=True)
    await run.train(1)
    await run.rekey(1)
    await run.train(1)
    await run.leave(4)
    await run.train()
    await run.admit(5, signers=[0, 1, 2])
    await run.train()
    await run.rekey(4, with_recovery_key=True)  # the way back that `run leave` names
    await run.train()
    await run.join(4)
    await run.train()
    decided = Decisions.of(run.rules)

    await run.roll_back(0, signers=[0, 1, 2, 3])

    assert Decisions.of(run.rules) == decided, "the rollback changed the rules"
    await run.train()


@in_virtual_time
async def test_retraining_keeps_the_member_and_the_withdrawal_that_it_is_for() -> None:
    run = await start_consortium(4)
    await run.admit(4, signers=[0, 1, 3])
    await run.train()
    await run.withdraw(4, first_round=3)
    await run.expel(3, signers=[0, 1, 2, 4])
    await run.train()
    decided = Decisions.of(run.rules)

    outcome = await run.roll_back(0, signers=[0, 1, 2])
    await run.train()

    assert any("bans and other amendments stay in force" in line for line in outcome.lines)
    assert Decisions.of(run.rules) == decided, "the rollback changed the rules"
