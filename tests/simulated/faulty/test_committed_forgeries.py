"""Tests what follows when a run that tolerates no fault has committed a forgery, which another peer finds."""

import asyncio
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from swarm import events
from swarm.chain.fault_proofs import ForgedMeanProof, decode_evidence, encode_evidence
from swarm.net import wire
from swarm.round.checking.convictions import Convictions
from swarm.round.checking.evidence_exchange import EvidenceExchange
from swarm.round.checking.examination import prove_forgery
from swarm.vector.digest import chunk_digest
from swarm.versioning import serialization
from tests.simulated.faulty.forgeries import check_slowly, forge_subtly, hide_inputs, sample_nothing
from tests.simulated.faulty.scenario import (
    MIN_ROUNDS,
    THREE_MEMBERS,
    Layout,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, swarm_events, voting_peers, wait_until


def is_halted(scenario: Scenario, number: int) -> bool:
    return bool(scenario.sim.peers[number].events_of(events.RunHalted))


def lose_accusations(scenario: Scenario) -> None:
    async def lose(*_: Any) -> None:
        return None

    scenario.override(Convictions, "judge", lambda *_: True, lose)


@in_virtual_time
async def test_three_members_halt_with_evidence_once_a_members_forgery_is_committed() -> None:
    async with running_scenario(THREE_MEMBERS, leads=True) as scenario:
        unlucky, slow = scenario.honest
        forged = forge_subtly(scenario)
        sample_nothing(scenario, [unlucky])
        check_slowly(scenario, slow)
        outcome = await scenario.observe(limit_s=25)

    outcome.assert_convicted()
    assert not outcome.false_accusations
    assert [record.roster.digest for record in scenario.records(unlucky)] == list(forged)
    assert not scenario.records(slow), "it has checked the record before adopting it"
    for number in scenario.honest:
        (halt,) = scenario.sim.peers[number].events_of(events.RunHalted)
        assert halt.round == scenario.first_round
        assert scenario.faulty_id[-8:] in halt.reason
        assert halt.evidence in scenario.sim.peers[number].store.evidence_names()
        assert outcome.proofs[number] == ["forged_mean"]


@in_virtual_time
async def test_an_admitted_peer_without_a_vote_checks_before_it_adopts_and_the_volunteers_halt_too() -> None:
    layout = Layout("open", open_peers=6, admitted=frozenset({1, 2, 3}), honest_rounds=3)
    async with running_scenario(layout) as scenario:
        voters = voting_peers(scenario.sim, 0)
        assert scenario.faulty in voters
        (non_voter,) = layout.admitted - voters
        forge_subtly(scenario)
        sample_nothing(scenario, voters)
        check_slowly(scenario, non_voter)
        await wait_until(lambda: all(is_halted(scenario, number) for number in scenario.honest))
        outcome = scenario.measure()

    assert not outcome.false_accusations
    assert scenario.records(0), "the voters have committed the forgery"
    assert not scenario.records(non_voter)
    assert outcome.proofs == {number: ["forged_mean"] for number in scenario.honest}


@pytest.mark.parametrize("kind", ["plain", "secure"])
@in_virtual_time
async def test_a_member_that_has_missed_the_accusation_halts_with_the_evidence_after_a_restart(kind: str) -> None:
    """A newcomer was not in that roster, so it gets the evidence only if the updates in it are masked."""
    async with running_scenario(replace(THREE_MEMBERS, kind=kind), leads=True) as scenario:
        sim = scenario.sim
        unlucky, slow = scenario.honest
        newcomer = len(sim.peers)
        forge_subtly(scenario)
        sample_nothing(scenario, [unlucky])
        check_slowly(scenario, slow)
        lose_accusations(scenario)
        await wait_until(lambda: sim.committed(unlucky) >= scenario.first_round, every_s=0.01)
        sim.kill(unlucky)
        await wait_until(lambda: is_halted(scenario, slow))
        sim.kill(slow)
        assert not is_halted(scenario, unlucky)

        for number in (slow, unlucky, newcomer):
            await sim.start(number)
        outcome = await scenario.observe(limit_s=30)

    assert not outcome.false_accusations
    assert outcome.proofs == {unlucky: ["forged_mean"], slow: ["forged_mean"]}
    (halt,) = sim.peers[unlucky].events_of(events.RunHalted)
    assert halt.round == scenario.first_round
    assert scenario.faulty_id[-8:] in halt.reason
    assert is_halted(scenario, newcomer) == (kind == "secure")
    assert bool(scenario.evidence(newcomer)) == (kind == "secure")


@pytest.mark.parametrize("is_altered", [False, True], ids=["replayed", "altered"])
@in_virtual_time
async def test_evidence_of_a_forgery_that_was_not_committed_halts_nobody(is_altered: bool) -> None:
    async with running_scenario(THREE_MEMBERS) as scenario:
        forge_subtly(scenario)
        store = scenario.sim.peers[0].store
        await wait_until(lambda: bool(store.evidence_names()))
        evidence = store.load_evidence(store.evidence_names()[0])
        assert evidence is not None

        async def alter(honest: Any, *arguments: Any) -> bytes:
            downloaded = bytearray(await honest(*arguments))
            downloaded[-100] ^= is_altered
            return bytes(downloaded)

        scenario.override(EvidenceExchange, "_download", lambda *_: True, alter)
        await scenario.faulty_ctx.replica.halt("forgery", evidence, "it pretends that the run has gone wrong")
        await asyncio.sleep(60)
        outcome = scenario.measure()

    assert 2 <= scenario.strikes["_download"] <= 4 * len(scenario.honest), "the pauses between requests grow"
    outcome.assert_unharmed()
    assert not any(is_halted(scenario, number) for number in scenario.honest)


def incriminate_itself(scenario: Scenario, round_number: int) -> bytes:
    """Return evidence that the faulty peer has forged a sum, which it signs only now, in a committed round."""
    ctx = scenario.faulty_ctx
    roster = scenario.sim.decided(0, round_number).roster
    assert roster.envelope is not None
    input_list = b"no list"
    statement = wire.MeanMade(
        ctx.run.id, round_number, roster.digest, 0, True, bytes(32), 1.0, 0.0, 2.0, inputs=chunk_digest(input_list)
    )
    proof = ForgedMeanProof(roster.envelope, (), ctx.peer.seal(statement), input_list, data=(), ranges=b"")
    return encode_evidence(ctx.run, ctx.replica.store.load_record, round_number, proof)


@in_virtual_time
async def test_a_voter_cannot_have_old_rounds_rolled_back_by_incriminating_itself() -> None:
    async with running_scenario(THREE_MEMBERS) as scenario:
        kept_rounds = scenario.faulty_ctx.run.kept_rounds
        await scenario.sim.until_round(kept_rounds + 1)
        convictions = round_context(scenario.sim, 0).verifier.convictions

        await convictions.judge_evidence(incriminate_itself(scenario, round_number=1))
        assert not is_halted(scenario, 0)
        await convictions.judge_evidence(incriminate_itself(scenario, round_number=kept_rounds))
        assert is_halted(scenario, 0)


@in_virtual_time
async def test_a_running_peer_judges_evidence_by_its_own_records() -> None:
    async with running_scenario(replace(THREE_MEMBERS, honest_rounds=2)) as scenario:
        evidence = decode_evidence(incriminate_itself(scenario, round_number=2))
        altered = serialization.to_msgpack(msgspec.structs.replace(evidence, earlier_records=(b"no record",)))

        forgery = prove_forgery(scenario.sim.run_info, scenario.sim.peers[0].store.load_record, altered)

    assert forgery.culprit == scenario.faulty_id


@in_virtual_time
async def test_an_owner_that_hides_its_inputs_from_a_peer_without_a_vote_loses_its_chunks() -> None:
    layout = Layout("open", open_peers=5, admitted=frozenset({2, 3, 4}), honest_rounds=3)
    async with running_scenario(layout) as scenario:
        (non_voter,) = layout.admitted - voting_peers(scenario.sim, 0)
        hide_inputs(scenario, lambda asker, _: asker == id_of(non_voter))
        outcome = await scenario.observe(rounds=4)

    outcome.assert_unharmed()
    assert scenario.faulty_id in {signed.author for signed in scenario.records()[-1].roster.refused}


@in_virtual_time
async def test_a_volunteers_committed_forgery_is_proved_and_halts_nothing() -> None:
    """Any stranger could otherwise stop a public run."""
    layout = Layout("open", open_peers=4, admitted=frozenset({2, 3}), honest_rounds=3)
    async with running_scenario(layout) as scenario:
        voters = voting_peers(scenario.sim, 0)
        assert voters == {0, 2, 3}
        slow = max(voters - {scenario.first_leader()})
        forged = forge_subtly(scenario)
        sample_nothing(scenario, voters - {slow})
        check_slowly(scenario, slow)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert [record.roster.digest in forged for record in scenario.records()] == [True, False, False]
    assert not swarm_events(scenario.sim, events.RunHalted)
