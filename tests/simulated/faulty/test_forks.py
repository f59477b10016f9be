"""Tests that a proven fork halts the peers with evidence, that nothing less does, and that the founders can repair it.

The runs here tolerate no faults, so a single leader can fork them. A quorum of votes for a value is its *certificate*.
"""

import asyncio
import copy
from collections.abc import Iterable
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.fault_proofs import Finding
from swarm.chain.records import Record
from swarm.charter.manifest import Admission, Quorum
from swarm.net import wire
from swarm.round.attempts import lead
from swarm.round.attempts.lead import Leader
from swarm.round.checking.examination import examine_evidence
from swarm.round.monitoring import fork_watch
from swarm.round.outcome import AttemptError
from swarm.sync.state_server import StateServer
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulated.chaos import invariants
from tests.simulated.chaos.disk import Disk
from tests.simulated.faulty.other_records import sign_other_record, signers_of
from tests.simulated.features.commands import run_ban, run_recover
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    id_of,
    ids_of,
    in_virtual_time,
    latest_round,
    number_of,
    partition,
    round_context,
    run_more_rounds,
    start_peers,
    start_swarm,
    start_timed_run,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import Simulation

VOTERS = {0, 1, 2, 3}


async def start_four_voters(until_round: int = 2) -> Simulation:
    charter = consortium_charter(len(VOTERS), faults=0, round_s=ROUND_S, ceiling_s=10.0)
    return await start_swarm(change_charter(charter, governance={"amend_threshold": 1}), until_round=until_round)


async def fork_by_leader(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> tuple[int, int]:
    """Let the open round's leader fork it, and cut off the one peer that gets the first record. Return both peers.

    The leader withholds the certificate of one value, and has another value voted on in its next attempt.
    """
    faulty = number_of(sim, round_context(sim, 0).ballot(1).leader)
    ctx = round_context(sim, faulty)
    victim = max(VOTERS - {faulty})
    forked_round = ctx.round
    withheld_records: list[bytes] = []
    honest_commit = Leader.commit
    honest_choice = lead.vote_to_propose_again

    async def commit_two_values(leader: Any) -> Any:
        if leader._ctx is not ctx:
            return await honest_commit(leader)
        if not withheld_records:
            withheld_records.append(wire.encode(Record(leader._candidate.encoded, leader._certificate)))
            ballots = (ctx.ballot(attempt) for attempt in count(2) if attempt % 8)  # Every eighth omits updates.
            ballot = next(ballot for ballot in ballots if ballot.leader == ctx.me)
            ctx.call_to(ballot.attempt)
            await ctx.peer.push(sorted(ids_of(VOTERS - {faulty})), wire.CallToAttempt(ctx.round, ballot))
            raise AttemptError("it keeps the certificate to itself")

        await ctx.peer.push([id_of(victim)], wire.PushRecord(withheld_records[0]))
        await wait_until(lambda: sim.committed(victim) == forked_round, every_s=0.001)
        partition(sim, [victim], VOTERS - {victim})
        patch.undo()
        return await honest_commit(leader)

    def forget_earlier_votes(replica: Any, *rest: Any) -> Any:
        return None if replica is ctx.replica else honest_choice(replica, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(Leader, "commit", commit_two_values)
        patch.setattr(lead, "vote_to_propose_again", forget_earlier_votes)
        await sim.until_round(forked_round)
    assert sim.decided(victim, forked_round).digest != sim.decided(faulty, forked_round).digest
    return faulty, victim


async def push_record(sim: Simulation, record: bytes, *, sender: int, recipient: int) -> None:
    await round_context(sim, sender).peer.push([id_of(recipient)], wire.PushRecord(record))


async def until_halted(sim: Simulation, numbers: Iterable[int]) -> None:
    for number in numbers:
        await wait_until(lambda number=number: sim.peers[number].events_of(events.RunHalted), within_s=60.0)


def finding_of(sim: Simulation, number: int) -> Finding:
    """Verify a peer's only evidence."""
    store = sim.peers[number].store
    (name,) = store.evidence_names()
    return examine_evidence(sim.run_info, store.load_evidence(name) or b"").finding


def assert_no_evidence(sim: Simulation) -> None:
    assert not swarm_events(sim, events.RunHalted)
    assert not any(peer.store.evidence_names() for peer in sim.peers.values())


@pytest.mark.parametrize(("remedy", "rounds_apart"), [("rollback", 0), ("recover", 2), ("ban", 1)])
@in_virtual_time
async def test_a_fork_by_a_leader_halts_all_peers_until_the_founders_repair_it(
    remedy: str, rounds_apart: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = await start_four_voters()
    faulty, victim = await fork_by_leader(sim, monkeypatch)
    await sim.until_round(3 + rounds_apart, faulty)
    sim.network.heal()

    await until_halted(sim, VOTERS)
    for number in VOTERS:
        assert sim.peers[number].events_of(events.RunHalted)[0].round == 3
        assert finding_of(sim, number).suspects == (id_of(faulty),)
        assert finding_of(sim, number).culprits == ()

    # Starting the processes again, as a service manager would, changes nothing.
    heads = {number: sim.committed(number) for number in VOTERS}
    for number in VOTERS:
        sim.kill(number)
    await start_peers(sim, VOTERS)
    await asyncio.sleep(4 * ROUND_S)
    assert {number: sim.committed(number) for number in VOTERS} == heads

    staying = VOTERS
    if remedy == "rollback":
        await roll_back(sim, 2, through=victim)
    elif remedy == "recover":
        await run_recover(sim)
    else:
        await run_ban(sim, [id_of(faulty)])
        staying = VOTERS - {faulty}
    await sim.until_round(max(heads.values()) + 1, *staying, within_s=120.0)
    await wait_until(lambda: counted_peers(sim, victim) == staying)

    assert all(sim.peers[number].events_of(events.HaltEnded) for number in staying)
    assert len({sim.decided(number, 3).digest for number in staying}) == 1
    await sim.finish()
    invariants.check_bugs(sim)


@in_virtual_time
async def test_one_pushed_record_halts_all_peers_and_names_those_that_signed_twice() -> None:
    witness = 3
    sim = Simulation(consortium_charter(3, witnesses=(id_of(witness),)))
    await sim.start_witness(witness)
    await start_peers(sim, range(3))
    await sim.until_round(4)
    signers = signers_of(sim, 3)

    await push_record(sim, sign_other_record(sim, 3, signers), sender=1, recipient=0)

    await until_halted(sim, [0, 1, 2])
    assert set(finding_of(sim, 2).culprits) == ids_of(signers)
    assert not sim.peers[witness].events_of(events.FrameRefused)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_fork_is_found_after_both_sides_have_continued() -> None:
    """The only voter starts from an old copy of its disk, and decides the same rounds with another trainer."""
    sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=2)
    old_disk = Disk(files=copy.deepcopy(sim.peers[0].store))
    await sim.until_round(7)
    sim.kill(0)
    sim.kill(1)
    sim.peers[0].disk = old_disk
    await sim.start(0, trains=False)
    await sim.start(2, dialable=False)
    await sim.until_round(8, 0, 2)

    await sim.start(1, dialable=False)

    await until_halted(sim, [0, 1])
    assert sim.peers[1].events_of(events.RunHalted)[0].round == 3
    assert finding_of(sim, 0).culprits == (id_of(0),)
    await sim.finish()
    invariants.check_bugs(sim)


@in_virtual_time
async def test_forged_and_replayed_records_halt_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fork_watch, "LONGEST_PAUSE_S", 0.0)  # so that every record is examined
    sim = await start_four_voters(until_round=3)
    undone_record = sim.decided(0, 3).record
    await roll_back(sim, 2)
    await run_more_rounds(sim, 2)
    last_round = sim.committed(0)
    real = wire.decode(sim.decided(0, last_round).record, Record)
    other = wire.decode(sign_other_record(sim, last_round, VOTERS), Record)

    for record in (
        undone_record,
        sign_other_record(sim, last_round, [0, 1]),  # no quorum
        sign_other_record(sim, last_round, [0, 7, 8]),  # strangers
        wire.encode(replace(other, votes=real.votes)),
        wire.encode(replace(other, votes=tuple(replace(vote, signature=bytes(64)) for vote in other.votes))),
        wire.encode(replace(real, votes=real.votes[::-1])),
        wire.encode(other)[:-1],
    ):
        await push_record(sim, record, sender=1, recipient=0)
    await run_more_rounds(sim, 1)
    assert_no_evidence(sim)

    await push_record(sim, wire.encode(other), sender=1, recipient=0)
    await until_halted(sim, [0])
    await sim.finish()
    invariants.check_bugs(sim)


@in_virtual_time
async def test_evidence_that_is_replayed_after_a_restart_only_warns() -> None:
    sim = await start_four_voters(until_round=3)
    other_record = sign_other_record(sim, 2, VOTERS)
    await roll_back(sim, 2)

    await push_record(sim, other_record, sender=1, recipient=0)
    await run_more_rounds(sim, 2)

    assert [event.round for event in swarm_events(sim, events.EvidenceKept)] == [2]
    assert not swarm_events(sim, events.RunHalted)
    await sim.finish()


@in_virtual_time
async def test_a_second_record_is_no_fault_under_the_available_quorum() -> None:
    charter = replace(legacy_charter(3), quorum=Quorum(kind="available"), admission=Admission(kind="mixed"))
    sim = await start_swarm(charter, until_round=3)

    await push_record(sim, sign_other_record(sim, 3, range(3)), sender=1, recipient=0)
    await sim.until_round(6)

    assert_no_evidence(sim)
    await finish_and_check(sim)


@in_virtual_time
async def test_former_voters_cannot_halt_the_run_by_signing_an_old_round_again() -> None:
    sim = await start_timed_run(trainers=4)
    former_voters = voting_peers(sim, 0) - {0}
    await sim.until_round(4)
    other_record = sign_other_record(sim, 4, former_voters)
    for number in former_voters:
        sim.kill(number)
        await wait_until(lambda number=number: number not in voting_peers(sim, 0))
    await sim.until_round(4 + sim.run_info.kept_rounds)

    for _ in range(2):
        await push_record(sim, other_record, sender=max(voting_peers(sim, 0)), recipient=0)
        await run_more_rounds(sim, 1)

    assert len(swarm_events(sim, events.EvidenceKept)) == 1
    assert not swarm_events(sim, events.RunHalted)
    assert set(finding_of(sim, 0).culprits) == ids_of(former_voters & signers_of(sim, 4))
    await finish_and_check(sim)


@in_virtual_time
async def test_a_peer_that_keeps_claiming_another_history_is_asked_less_and_less(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = await start_four_voters()
    liar = round_context(sim, 1)
    honest_status = liar.status
    monkeypatch.setattr(liar, "status", lambda: replace(honest_status(), head_digest=bytes(32)))
    asked_at_s: list[float] = []
    give_records = StateServer.give_records

    async def note_and_give(server: StateServer, stream: Any, request: wire.GetRecords) -> None:
        if request.count == 1 and stream.remote == id_of(0):
            asked_at_s.append(asyncio.get_running_loop().time())
        await give_records(server, stream, request)

    monkeypatch.setattr(StateServer, "give_records", note_and_give)
    first_round = latest_round(sim)
    await asyncio.sleep(70.0)

    assert 2 <= len(asked_at_s) <= 4, "after pauses of at least 5, 10 and 20 seconds"
    assert latest_round(sim) >= first_round + 10
    assert_no_evidence(sim)
    await finish_and_check(sim)
