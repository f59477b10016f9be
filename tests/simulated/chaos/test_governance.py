"""Tests of changing rules in a running swarm: a document given to one peer reaches all, and the bases stay equal.

An *amendment* changes the charter and begins a new *epoch*. A *revocation* withdraws passports. Both take effect
through a round's record, which carries the document.
"""

import asyncio

import pytest

from swarm import events
from swarm.chain.position import last_position
from swarm.charter import proposal
from swarm.charter.epochs import Rules
from swarm.charter.revocation import SignedRevocation
from swarm.errors import PassportError
from swarm.identity.peer_id import PeerId
from swarm.round.monitoring.polling import receive_documents
from tests.charters import consortium_charter
from tests.governing import make_amendment
from tests.simulated.chaos.slow_trainers import sleep_with_slow_trainers
from tests.simulated.swarm_helpers import (
    finish_and_check,
    frame_kind,
    in_virtual_time,
    latest_round,
    number_of,
    refusal_reasons,
    round_context,
    start_peers,
    start_swarm,
    swarm_events,
)
from tests.simulation import AGE_AT_START_S, MEMBER_KEYS, Simulation

THREE_MEMBERS = MEMBER_KEYS[:3]


async def give_document(sim: Simulation, document: bytes, *, to: int) -> None:
    """Put a file into a peer's STATE/governance, as its user would."""
    await sim.peers[to].store.save_document(f"dropped-{hash(document)}.json", document)


def rules_of(sim: Simulation, number: int) -> Rules:
    """Return the rules that a peer follows now."""
    return round_context(sim, number).run.rules


def has_stopped_for_its_passport(sim: Simulation, number: int, reason: str) -> bool:
    engine = sim.peers[number].engine
    assert engine is not None
    errors = [task.exception() for task in engine.background_tasks if task.done()]
    return any(isinstance(error, PassportError) and reason in str(error) for error in errors)


@in_virtual_time
async def test_amendment_and_revocation_apply_between_rounds_and_verify_from_the_charter() -> None:
    sim = await start_swarm(consortium_charter(5, members=5), seed=3, until_round=2)

    # An amendment applies from the round that it names, whose record alone carries it.
    amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:4], from_round=5, reduce={"min_contributors": 2})
    await give_document(sim, amendment, to=1)
    await sim.until_round(6)
    assert [sim.decided(0, round_number).value.epoch for round_number in range(1, 6)] == [0, 0, 0, 0, 1]
    assert sim.decided(3, 6).value.epoch == 1
    assert sim.decided(0, 5).value.documents == (amendment,)
    assert sim.decided(0, 6).value.documents == ()
    for number in sim.peers:
        assert rules_of(sim, number).charter.reduce.min_contributors == 2

    # Member 4 revokes its own peer, which the others then refuse.
    revoked = sim.peers[4]
    others = (0, 1, 2, 3)
    own_key = MEMBER_KEYS[4]
    ban = proposal.new_revocation(rules_of(sim, 4), own_key.peer_id, own_key.peer_id, "lost its disk", peer=revoked.id)
    revocation = proposal.encode(proposal.add_signature(SignedRevocation(revocation=ban), rules_of(sim, 4), own_key))
    await give_document(sim, revocation, to=3)
    revoked_after = sim.committed(0)
    last_round = revoked_after + 4
    await sim.until_round(last_round, *others)
    last_roster = sim.decided(0, last_round).roster
    assert revoked.id not in last_roster.peers
    assert len(last_roster.peers) == len(others)
    assert all(rules_of(sim, number).revoked.entries for number in others)
    assert has_stopped_for_its_passport(sim, revoked.number, "revoked")
    refusals = swarm_events(sim, events.FrameRefused, others)
    assert "not admitted: revoked" in {refusal.reason for refusal in refusals if refusal.peer == revoked.id}
    assert len({sim.decided(number, last_round).value.state_digest for number in others}) == 1

    # The charter and the records are enough to arrive at the same rules.
    position = last_position(sim.run_info, sim.peers[2].store.load_record)
    assert position.round >= last_round
    assert position.rules == rules_of(sim, 2)
    assert position.rules.epoch == 1

    # The revoked peer keeps what it has, and its chain verifies without the others.
    assert last_position(sim.run_info, revoked.store.load_record).round >= revoked_after
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_peers_that_come_late_or_come_back_learn_the_rules_from_records() -> None:
    returning = 2
    newcomer = 3
    sim = await start_swarm(consortium_charter(3, members=4), seed=4)
    await give_document(sim, make_amendment(sim.run_info.rules, THREE_MEMBERS, deadlines={"floor_s": 0.5}), to=0)
    await sim.until_round(3)
    sim.kill(returning)
    await give_document(sim, make_amendment(rules_of(sim, 1), THREE_MEMBERS, deadlines={"floor_s": 0.6}), to=1)
    await sim.until_round(sim.committed(0) + 3, 0, 1)

    await start_peers(sim, (returning, newcomer))
    await sim.until_round(sim.committed(0) + 3)

    for number in sim.peers:
        assert rules_of(sim, number).epoch == 2
    assert rules_of(sim, newcomer).charter.deadlines.floor_s == 0.6
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_a_second_amendment_of_one_epoch_is_refused_and_its_signers_are_named() -> None:
    sim = await start_swarm(consortium_charter(3, members=3), seed=5)
    first_rules = sim.run_info.rules
    await give_document(sim, make_amendment(first_rules, THREE_MEMBERS, deadlines={"floor_s": 0.5}), to=0)
    await sim.until_round(4)

    await give_document(sim, make_amendment(first_rules, THREE_MEMBERS, deadlines={"floor_s": 0.9}), to=2)
    await sim.until_round(7)

    for number in sim.peers:
        assert rules_of(sim, number).charter.deadlines.floor_s == 0.5
    (report,) = sim.peers[2].events_of(events.MembersEquivocated)
    assert report.epoch == 1
    assert set(report.signers) == {key.peer_id for key in THREE_MEMBERS}
    sim.check()
    await sim.finish()


@pytest.mark.parametrize("holder", [0, 2])
@in_virtual_time
async def test_amendment_held_by_only_one_peer_spreads_when_a_round_forms(holder: int) -> None:
    """The holder does not push the document. The others learn of it from its join, or when they join it."""
    sim = await start_swarm(consortium_charter(3, members=3), seed=6, until_round=2)
    amendment = make_amendment(sim.run_info.rules, THREE_MEMBERS, deadlines={"floor_s": 0.5})

    receive_documents(round_context(sim, holder), [amendment])
    await sim.until_round(6, within_s=60)

    for number in sim.peers:
        assert rules_of(sim, number).epoch == 1
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_run_resumes_after_all_passports_expired_and_were_renewed() -> None:
    """The last record names the old passports. A peer that announces itself with a new one may lead again."""
    sim = Simulation(consortium_charter(3, members=3), seed=8)
    for number in range(3):
        await sim.start(number, expires_in_s=AGE_AT_START_S + 12.0)
    await sim.until_round(2)
    for number in range(3):
        sim.kill(number)
    await asyncio.sleep(30)
    stopped_at = latest_round(sim)

    await start_peers(sim, range(3))  # each start issues a new passport

    await sim.until_round(stopped_at + 2)
    await finish_and_check(sim)


@in_virtual_time
async def test_passport_that_expires_mid_round_is_refused_in_later_rounds() -> None:
    others = (0, 1, 2)
    # A run that tolerates faults would leave the peer out ten minutes before its passport expires.
    sim = Simulation(consortium_charter(4, members=4, faults=0), seed=8)
    await start_peers(sim, others)
    expiring = await sim.start(3, expires_in_s=AGE_AT_START_S + 8.0)
    await sim.until_round(1)
    early_rosters = [sim.decided(0, round_number).roster for round_number in range(1, sim.committed(0) + 1)]
    assert any(expiring.id in roster.peers for roster in early_rosters), "it takes part while its passport is valid"

    well_after_expiry_s = 20.0
    await sleep_with_slow_trainers(sim, well_after_expiry_s - asyncio.get_running_loop().time(), training_s=4.0)
    later_round = sim.committed(0) + 2
    await sim.until_round(later_round, *others)

    assert expiring.id not in sim.decided(0, later_round).roster.peers
    assert any("expired" in reason for reason in refusal_reasons(sim, (0, 1)))
    assert has_stopped_for_its_passport(sim, expiring.number, "expired")
    sim.check()
    await sim.finish()


async def kill_all_after_two_of_three_have_voted(sim: Simulation, round_number: int) -> tuple[int, int]:
    """Return the leader, which has voted in that round, and the follower that died before it could vote."""
    leader: int | None = None
    non_voter: int | None = None
    have_voted = asyncio.Event()

    def kill_first_recipient_of_proposal(source: PeerId, target: PeerId, frame: bytes) -> None:
        nonlocal leader, non_voter
        if leader is not None or frame_kind(frame) != "Propose":
            return
        if sim.committed(number_of(sim, source)) == round_number - 1:
            leader = number_of(sim, source)
            non_voter = number_of(sim, target)
            sim.kill(non_voter)

    def kill_others_at_leaders_vote(number: int) -> None:
        # The leader votes last, once the other follower has voted.
        if number == leader and sim.peers[number].disk.promises[-1].accepted is not None and not have_voted.is_set():
            for voter in set(sim.peers) - {non_voter}:
                sim.kill(voter)
            have_voted.set()

    sim.network.on_frame = kill_first_recipient_of_proposal
    sim.on_write = kill_others_at_leaders_vote
    async with asyncio.timeout(60):
        await have_voted.wait()
    assert leader is not None
    assert non_voter is not None
    return leader, non_voter


@in_virtual_time
async def test_a_value_that_has_votes_is_judged_by_the_rules_it_was_made_under() -> None:
    sim = await start_swarm(consortium_charter(3, members=3), seed=7, until_round=2)
    open_round = latest_round(sim) + 1
    leader, non_voter = await kill_all_after_two_of_three_have_voted(sim, open_round)

    # Both come back with rules that no update could meet.
    stricter = make_amendment(sim.run_info.rules, THREE_MEMBERS, reduce={"max_rms": 1e-9})
    for number in (leader, non_voter):
        await give_document(sim, stricter, to=number)
        await sim.start(number)
    await sim.until_round(open_round, leader, non_voter, within_s=120)

    assert sim.decided(non_voter, open_round).value.epoch == 0
    for number in (leader, non_voter):
        assert rules_of(sim, number).charter.reduce.max_rms == 1e-9
    sim.check()
    await sim.finish()
