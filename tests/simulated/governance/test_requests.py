"""Tests how requests become entries of the log: promptly, in the leader's order, and by a restart without a quorum."""

import asyncio
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from peers.cli.run import restart
from peers.cli.run.finish import finish_run
from peers.cli.run.set_ import SetOptions
from peers.cli.run.visit import check_founder
from swarm import events
from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.records import Record, Value
from swarm.chain.restarts import read_restart
from swarm.charter import epochs, proposal
from swarm.charter import restart as restarts
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.monitoring.polling import receive_documents
from tests.charters import founded_charter, shrink_charter
from tests.governing import change_charter, make_amendment
from tests.simulated.consortium import Consortium, Decisions, start_consortium
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, wait_until
from tests.simulation import MEMBER_KEYS, peer_identity

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

PROMPT_S = 30.0


def amend_rate(run: Consortium, rate: float) -> bytes:
    return make_amendment(run.rules, MEMBER_KEYS[:3], training={"inner_lr": rate})


async def replace_key_and_wait(run: Consortium) -> None:
    """Replace a member's key, and check that a record without updates carries that soon."""
    round_before = run.committed(0)
    await run.rekey(1)
    await wait_until(lambda: Decisions.of(run.rules).member_keys["b"] == run.keys[1].peer_id, within_s=PROMPT_S)
    await asyncio.sleep(PROMPT_S)

    assert run.committed(0) == round_before + 1
    assert run.decided(0, round_before + 1).value.is_empty


@in_virtual_time
async def test_request_changes_no_rules_until_a_record_carries_it() -> None:
    run = await start_consortium(4)
    run.kill(2)
    run.kill(3)
    rulebook = round_context(run, 0).replica.rulebook

    receive_documents(round_context(run, 0), [amend_rate(run, 0.001)])
    await asyncio.sleep(PROMPT_S)
    assert (rulebook.run.rules.epoch, rulebook.upcoming.rules.epoch) == (0, 1)
    assert not run.peers[0].events_of(events.RulesInForce)

    await run.join(2)
    await run.train()
    assert [event.epoch for event in run.peers[0].events_of(events.RulesInForce)] == [1]


@in_virtual_time
async def test_peers_with_rival_requests_follow_the_leader_without_losing_an_attempt() -> None:
    run = await start_consortium(4)
    rivals = [amend_rate(run, 0.001 * (1 + number)) for number in range(4)]

    for number, rival in enumerate(rivals):
        receive_documents(round_context(run, number), [rival])
    await run.train()

    (recorded,) = {round_context(run, number).replica.rulebook.document_store.held for number in range(4)}
    assert len(recorded) == 1
    assert recorded[0] in rivals
    assert not any(peer.events_of(events.RoundAborted) for peer in run.peers.values())


@in_virtual_time
async def test_member_is_warned_if_it_voids_a_scheduled_amendment(capsys: pytest.CaptureFixture[str]) -> None:
    run = await start_consortium(5)
    scheduled = make_amendment(run.rules, MEMBER_KEYS[1:5], from_round=1000, training={"inner_lr": 0.001})
    await run.command(0, lambda visit: visit.entrance.ask(id_of(0), wire.PushDocuments((scheduled,)), wire.Missing))

    outcome = await run.leave(4)

    assert not any("lacks a signature" in line for line in outcome.lines), "three of the four others are enough"
    await run.train()
    await run.rekey(1)
    assert "lacks a signature" in capsys.readouterr().err


@in_virtual_time
async def test_resting_run_records_a_request() -> None:
    charter = shrink_charter(founded_charter("plain"), chunks=1)
    run = Consortium(change_charter(charter, run={"rests_after_plan": True}, lr_decay={"tokens": 1}))
    for number in range(4):
        await run.start(number)
    await wait_until(lambda: all(peer.events_of(events.RestBegan) for peer in run.peers.values()))

    await replace_key_and_wait(run)


@in_virtual_time
async def test_run_that_waits_for_members_records_a_request() -> None:
    """A secure sum needs three trainers."""
    run = Consortium(shrink_charter(founded_charter("secure"), chunks=1))
    for number in range(4):
        await run.start(number, trains=number < 2)
    await asyncio.sleep(PROMPT_S)

    await replace_key_and_wait(run)


@in_virtual_time
async def test_finished_run_records_a_request_while_a_quorum_stays_and_keeps_its_model() -> None:
    run = await start_consortium(4)
    await run.agree(partial(finish_run, 1), [0, 1, 2])
    await asyncio.gather(*(peer.task for peer in run.peers.values()))
    final_model = round_context(run, 0).head.state_digest
    staying = [asyncio.create_task(run.peers[number].engine.wait_for_restart()) for number in range(3)]
    run.kill(3)

    await replace_key_and_wait(run)

    assert round_context(run, 0).head.state_digest == final_model
    assert not any(task.done() for task in staying)
    for task in staying:
        task.cancel()


@in_virtual_time
async def test_no_record_after_the_last_round_has_updates() -> None:
    run = await start_consortium(4)
    await run.agree(partial(finish_run, 3), [0, 1, 2])
    await asyncio.gather(*(peer.task for peer in run.peers.values()))
    load_record = run.peers[0].store.load_record
    trained_round = run.rules.last_round - 1  # The last one only scores the model.
    position = stored_position(run.run_info, load_record, trained_round - 1)
    value = wire.decode(load_record(trained_round), Record).value
    finished = replace(position, rules=replace(position.rules, finish_from=position.rules.finish_from - 2))

    assert position.read(run.run_info, value)[1].has_updates
    with pytest.raises(ProtocolError, match="would change the final model"):
        finished.read(run.run_info, value)


@in_virtual_time
async def test_restart_appends_a_request_when_the_quorum_is_lost() -> None:
    run = await start_consortium(4)
    run.kill(2)
    run.kill(3)
    await run.rekey(1, with_recovery_key=True)

    await run.agree(partial(restart._recover, anyway=False), [0, 1, 2], check_founder)
    await wait_until(lambda: run.rules.since > 0)

    decided = run.decided(0, run.rules.since)
    record = wire.decode(decided.record, Record)
    (key_change,) = decided.value.documents
    assert read_restart(record.restarts[-1], run.run_info).documents == (epochs.digest_of(key_change),)
    assert Decisions.of(run.rules).member_keys["b"] == run.keys[1].peer_id


@in_virtual_time
async def test_first_record_after_a_rollback_cannot_omit_an_entry() -> None:
    run = await start_consortium(4)
    await run.amend(SetOptions(days=30), [0, 1, 2])
    await run.withdraw(1)
    await run.roll_back(0, [0, 1, 2])
    record = wire.decode(run.peers[0].store.load_record(1), Record)
    start = ChainPosition.genesis(run.run_info).restarted(run.run_info, record.restarts)
    amendment, withdrawal = wire.decode(record.value, Value).documents

    start.read(run.run_info, record.value)
    with pytest.raises(ProtocolError, match="omits documents which the founders' restart lists"):
        start.read(run.run_info, wire.with_fields(record.value, documents=(withdrawal, amendment)))


@in_virtual_time
async def test_rollback_keeps_what_was_decided_while_it_awaited_signatures() -> None:
    run = await start_consortium(4)
    go_back = partial(restart._go_back, 0, or_earlier=True, keep_rate=True)
    # This request reaches only the command, and would make the withdrawal void if it came first.
    history = run.rules.history_with(run.keys[3].peer_id)
    change = proposal.new_key_change(run.rules, history, run.keys[3], key=peer_identity(600), term=0)
    server = run.peers[0].engine.server
    with patch.object(server, "documents_answer", lambda: wire.DocumentsAre((epochs.encode(change),))):
        proposed = await run.command(0, go_back, check_founder)
    await run.withdraw(3)
    decided = Decisions.of(run.rules)

    await run.sign(proposed, [1, 2], check_founder)

    assert round_context(run, 0).voter_set.term > 0
    assert Decisions.of(run.rules) == decided


@in_virtual_time
async def test_expelled_member_cannot_take_the_run_back_with_an_old_restart() -> None:
    run = await start_consortium(4)
    old = restarts.new_restart(
        run.charter, term=1, round_number=0, record="", voting_peers=[("d", id_of(3))], witnesses=[]
    )
    signed = restarts.SignedRestart(restart=old)
    for key in MEMBER_KEYS[:3]:
        signed = restarts.sign_restart(signed, run.charter, key)
    await run.expel(3, [0, 1, 2])

    with pytest.raises(ProtocolError, match="no longer members"):
        round_context(run, 0).replica.receive_restarts((restarts.encode(signed),))
