"""Tests `tapestry run rekey` in a run of three with secure sums, which needs every member for every round."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from peers.cli.run import restart, sign
from peers.cli.run.kept_peers import PeerChoice
from peers.cli.run.rekey import (
    Request,
    _check_new_key,
    _suggest_peers,
    add_recovery_key,
    check_owner,
    confirm_change,
    deliver_change,
)
from peers.cli.run.visit import Outcome, check_founder, check_member
from swarm.charter import passport as passports
from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import CharterError, PassportError, UsageError
from swarm.identity.key import Identity
from tests.charters import recovery_key
from tests.governing import change_charter
from tests.legacy_charters import charter_of_0_10
from tests.simulated.chaos.invariants import check_bugs, check_records, check_replay
from tests.simulated.features.commands import read_proposal, run_rollback, run_sign_file, unanimous_founders
from tests.simulated.features.helpers import (
    ONE_CHUNK,
    secure_charter,
    wait_for_rounds_with_updates,
)
from tests.simulated.steering import run_with_key
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    id_of,
    in_virtual_time,
    round_context,
    start_swarm,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

OLD = MEMBER_KEYS[2]
RECOVERY = recovery_key(2)
NEW_FILE = Path("new.key")
SECOND_PEER = 5
"""The simulation gives this peer a passport of the same member as peer 2."""


async def start_run(charter: Charter | None = None) -> Simulation:
    charter = change_charter(
        charter or secure_charter(), founders=unanimous_founders(3), governance={"amend_threshold": 2}
    )
    return await start_swarm(charter, seed=1, until_round=3)


async def rekey(sim: Simulation, key: Identity, request: Request, *, through: int = 0, visitor: int = 0) -> Outcome:
    delivered = await run_with_key(
        sim, key, partial(deliver_change, request), check_owner, through=through, visitor=visitor
    )
    new_key = key if request.new is None else Identity.load(request.new)
    check_new_key = partial(_check_new_key, delivered.signed)
    return await run_with_key(
        sim, new_key, partial(confirm_change, delivered), check_new_key, through=through, visitor=visitor
    )


def key_at(sim: Simulation, number: int) -> str:
    rules = round_context(sim, number).run.rules
    return rules.key_of(rules.charter.members[2])


async def wait_until_shut_out(sim: Simulation, number: int) -> str:
    """Wait until a peer finds that the run refuses it. End it as its node would, and return what it tells its user."""
    tasks = sim.peers[number].engine.background_tasks

    def refusals() -> list[str]:
        errors = [task.exception() for task in tasks if task.done()]
        return [str(error) for error in errors if isinstance(error, PassportError)]

    await wait_until(refusals)
    (refusal,) = refusals()
    sim.kill(number)
    return refusal


@in_virtual_time
async def test_the_run_goes_on_after_a_lost_key_and_a_rollback_does_not_bring_it_back() -> None:
    sim = await start_run()
    round_before = sim.committed(0)

    outcome = await rekey(sim, RECOVERY, Request(new=NEW_FILE))
    new_key = Identity.load(NEW_FILE)
    assert outcome.fields["kept_peers"] == [id_of(2)]
    assert outcome.fields["from_round"]
    await wait_for_rounds_with_updates(sim, count=2)
    assert counted_peers(sim, 0) == {0, 1, 2}

    # The new key signs between the other two, whose commands must pass its proof on.
    proposed = await run_rollback(sim, to_round=round_before)
    assert not any("lost its key" in line for line in proposed.lines)
    file = Path(str(proposed.fields["file"]))
    await run_with_key(sim, new_key, partial(sign.sign_restart, read_proposal(file), file), check_founder)
    assert (await run_sign_file(sim, file, member=1)).fields["round"] == round_before
    await wait_for_rounds_with_updates(sim, count=2)

    assert counted_peers(sim, 0) == {0, 1, 2}
    assert {key_at(sim, number) for number in range(3)} == {new_key.peer_id}
    for check in (check_member, check_founder):
        with pytest.raises(CharterError, match="has been replaced"):
            check(round_context(sim, 0).run, OLD.peer_id)
    await sim.finish()
    check_bugs(sim)
    check_replay(sim, check_records(sim))


@in_virtual_time
async def test_a_run_is_revived_after_a_disk_has_taken_both_the_peer_and_the_key() -> None:
    sim = await start_run()
    sim.kill(2)
    await asyncio.sleep(120)
    proposed = await run_rollback(sim, to_round=sim.committed(0) - 1)
    assert any(line.startswith("m2 has to sign, and has no running peer. If m2 has lost") for line in proposed.lines)

    outcome = await rekey(sim, RECOVERY, Request(new=NEW_FILE))
    assert any("join INVITATION --member-key new.key" in line for line in outcome.lines)
    rules = round_context(sim, 0).run.rules
    passport = rules.issue_passport(Identity.load(NEW_FILE), id_of(SECOND_PEER), "DE", passports.RUN_END, CREATED_S)
    await sim.start(SECOND_PEER, passport=passport)
    await wait_for_rounds_with_updates(sim, count=2)

    assert counted_peers(sim, 0) == {0, 1, SECOND_PEER}
    await finish_and_check(sim)


@in_virtual_time
async def test_the_owner_takes_its_key_back_from_a_thief_whose_peer_is_then_shut_out() -> None:
    sim = await start_run()
    await sim.start(SECOND_PEER)
    await wait_for_rounds_with_updates(sim, count=2)

    suggested, descriptions = await run_with_key(
        sim, RECOVERY, partial(_suggest_peers, Request(new=NEW_FILE)), check_owner
    )
    assert suggested == {id_of(2): True, id_of(SECOND_PEER): False}
    assert [peer for peer, text in descriptions.items() if "the one that you joined with" in text] == [id_of(2)]

    # The thief keeps its own peer, and drops the owner's.
    choice = PeerChoice(keep=(id_of(SECOND_PEER),), drop=(id_of(2)[-8:],))
    await rekey(sim, OLD, Request(new=Path("thief.key"), peers=choice))
    assert "--identity RECOVERY_KEY" in await wait_until_shut_out(sim, 2)

    outcome = await rekey(sim, RECOVERY, Request(new=NEW_FILE))
    assert (outcome.fields["kept_peers"], outcome.fields["excluded_peers"]) == ([id_of(2)], [id_of(SECOND_PEER)])
    assert f"--keep {id_of(SECOND_PEER)}" in await wait_until_shut_out(sim, SECOND_PEER)

    await sim.start(2)
    await wait_for_rounds_with_updates(sim, count=2)
    assert counted_peers(sim, 0) == {0, 1, 2}
    await finish_and_check(sim)


@in_virtual_time
async def test_one_history_remains_if_thief_and_owner_use_the_same_key_at_once() -> None:
    sim = await start_run()
    files = (NEW_FILE, Path("thief.key"))

    deliveries = [
        run_with_key(sim, OLD, partial(deliver_change, Request(new=file)), through=number, visitor=number)
        for number, file in enumerate(files)
    ]
    await asyncio.gather(*deliveries, return_exceptions=True)
    await wait_for_rounds_with_updates(sim, count=3)

    (winner,) = {key_at(sim, number) for number in range(3)}
    assert winner in {Identity.load(file).peer_id for file in files}
    with pytest.raises(CharterError, match="take the key back with `tapestry run rekey"):
        check_member(round_context(sim, 0).run, OLD.peer_id)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_recovery_after_a_lost_quorum_takes_the_new_key() -> None:
    sim = await start_run()
    sim.kill(1)
    sim.kill(2)

    outcome = await rekey(sim, RECOVERY, Request(new=NEW_FILE))
    assert outcome.fields["from_round"] is None

    proposed = await run_with_key(sim, Identity.load(NEW_FILE), partial(restart._recover, anyway=False), check_founder)
    await run_sign_file(sim, proposed.fields["file"], member=0)
    assert (await run_sign_file(sim, proposed.fields["file"], member=1)).fields["in_force"]
    await finish_and_check(sim)


@in_virtual_time
async def test_a_member_of_an_earlier_run_adds_a_recovery_key_first() -> None:
    sim = await start_run(
        charter_of_0_10(3, elements=ONE_CHUNK, aggregation=SecureSum(block_elements=64, initial_rms=0.1))
    )
    recovery_file = Path("recovery.key")
    with pytest.raises(CharterError, match=r"Upgrade every peer.*--new-recovery"):
        await rekey(sim, OLD, Request(new=NEW_FILE))

    proposed = await run_with_key(sim, OLD, partial(add_recovery_key, recovery_file))
    assert (await run_sign_file(sim, proposed.fields["file"], member=0)).fields["in_force"]
    with pytest.raises(CharterError, match="only that can replace it"):
        await run_with_key(sim, OLD, partial(add_recovery_key, Path("thief.key")))

    added_key = Identity.load(recovery_file)
    with pytest.raises(UsageError, match="--keep takes a peer's id"):
        await rekey(sim, added_key, Request(new=NEW_FILE, peers=PeerChoice(keep=("nobody",))))
    await rekey(sim, added_key, Request(new=NEW_FILE))
    assert key_at(sim, 1) == Identity.load(NEW_FILE).peer_id
    await finish_and_check(sim)
