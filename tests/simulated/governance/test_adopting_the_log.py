"""Tests how a run of an earlier release adopts the ordered log, and that its decisions hold on both sides of that."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.run.set_ import SetOptions
from swarm import events
from swarm.charter import proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.errors import CharterError
from swarm.governance.invitations import admission_amendment
from swarm.node.upgrade_advice import ADOPT_LOG, keep_advising
from swarm.versioning.serialization import FIRST_RELEASE
from tests.charters import founded_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.consortium import Consortium, Decisions
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")


def charter_of_0_11() -> Charter:
    charter = shrink_charter(founded_charter("plain"), chunks=1)
    return with_needs(change_charter(charter, governance={"ordered_log": False}))


async def start_run_of_0_11() -> Consortium:
    run = Consortium(charter_of_0_11())
    for number in range(4):
        peer = await run.start(number)
        peer.store.keeps_initial_state = True
    await run.until_round(2)
    return run


def test_only_an_amendment_that_shuts_out_release_0_11_adopts_the_log() -> None:
    rules = Rules.genesis(charter_of_0_11())
    assert rules.charter.needs == "0.11"
    faster = change_charter(rules.charter, training={"round_seconds": 4.0})

    same_release = proposal.next_epoch(rules, faster, "faster").amendment.charter
    newer_release = proposal.next_epoch(rules, replace(faster, needs="0.12"), "newer").amendment.charter

    assert not same_release.governance.ordered_log
    assert newer_release.governance.ordered_log


@in_virtual_time
async def test_decisions_from_before_and_after_the_adoption_survive_a_rollback_to_before_it() -> None:
    run = await start_run_of_0_11()
    await run.admit(4, signers=[0, 1, 3])
    await run.train()
    await run.rekey(1)
    await run.expel(3, signers=[0, 1, 2, 4])
    await run.train()
    assert not run.rules.has_log
    await run.amend(SetOptions(adopts_log=True), signers=[0, 1, 4])
    await run.rekey(2)
    await run.withdraw(4)
    await run.train()
    decided = Decisions.of(run.rules)
    assert list(decided.member_keys) == ["a", "b", "c", "e"]

    await run.roll_back(0, signers=[0, 1, 2])
    await run.train()
    run.kill(1)
    await run.join(1)
    await run.train()

    for number in (0, 1, 2, 4):
        rules = round_context(run, number).head.rules
        assert rules.has_log
        assert Decisions.of(rules) == decided


@in_virtual_time
async def test_the_command_is_named_once_when_the_last_voter_has_upgraded() -> None:
    run = await start_run_of_0_11()
    releases = {id_of(1): "0.12", id_of(2): "0.12", id_of(3): "0.11"}
    advising = asyncio.create_task(keep_advising(round_context(run, 0), Path("state"), releases.__getitem__))

    def count_advice() -> int:
        return sum(note.text == ADOPT_LOG for note in run.peers[0].events_of(events.Note))

    await run.train()
    assert count_advice() == 0

    releases[id_of(3)] = "0.12"
    await run.train(4)
    advising.cancel()

    assert count_advice() == 1


def hold_invalid_copy(run: Consortium, number: int, document: proposal.Document) -> None:
    """Give a peer a copy with too few signatures, as release 0.11 keeps one after a rollback has voided a signature."""
    copy = proposal.add_signature(document, run.rules, run.keys[0])
    round_context(run, number).replica.rulebook.document_store.put_first([proposal.encode(copy)])


@pytest.mark.parametrize("release", ["0.11", FIRST_RELEASE], ids=["known", "hidden by a relay"])
@in_virtual_time
async def test_a_lost_admission_is_refused_until_the_voter_with_its_invalid_copy_has_upgraded(release: str) -> None:
    run = await start_run_of_0_11()
    run.network.releases.update({id_of(0): "0.12", id_of(1): "0.12", id_of(2): "0.11", id_of(3): release})
    admission = admission_amendment(run.rules, "e", "DE", run.keys[4].peer_id)
    hold_invalid_copy(run, 3, admission)

    with pytest.raises(CharterError, match=f"Upgrade and restart these nodes.*: …{id_of(3)[-8:]} of d$"):
        await run.enact(admission, signers=[0, 1, 2])
    await run.train()
    assert run.rules.epoch == 0

    run.network.releases[id_of(3)] = "0.12"
    await run.enact(admission, signers=[0, 1, 2])
    await run.train()
    assert round_context(run, 3).head.rules.epoch == 1


@in_virtual_time
async def test_an_older_voter_cannot_prevent_its_expulsion_with_an_invalid_copy() -> None:
    run = await start_run_of_0_11()
    run.network.releases[id_of(3)] = "0.11"
    expulsion = run.expulsion(3, proposer=0)
    hold_invalid_copy(run, 3, expulsion)

    await run.enact(expulsion, signers=[0, 1, 2])
    await run.train()

    assert list(Decisions.of(run.rules).member_keys) == ["a", "b", "c"]
