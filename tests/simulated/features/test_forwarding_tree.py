"""Tests of large rounds, in which a leader's long messages travel along a tree of forwarders that may fail or lie.

The leader sends rosters, proposals and records to a few dialable followers, the forwarders. Other peers fetch copies
from these (`PassedIs`), and ask the leader last. The tests narrow the tree, so that a dozen peers need one. Peer 0 is
the run's server.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.compact_entries import pack_entries
from swarm.chain.participant import Participant
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from tests.charters import consortium_charter, open_charter
from tests.long import LAB, LONG
from tests.simulated.features.helpers import (
    SHORT_ROUND_S,
    events_of_all_peers,
    number_of,
    start_small_run,
)
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    narrow_broadcast_tree,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import Simulation

LONG_MESSAGES = {"RosterClosed", "Propose", "Committed", "PushRecord", "RecordIs", "PassedIs", "FetchFrom", "JoinRound"}
DIRECT_COPIES = 4
"""The most copies of a long message that a leader sends itself."""
DIALABLE_OF_TWELVE = {0, 3, 6, 9, 12}


def message_type(frame: bytes) -> str:
    return msgspec.msgpack.decode(frame)["t"]


class TrafficMeter:
    """Counts all messages by type from now on, and the bytes of `LONG_MESSAGES` by peer."""

    def __init__(self, sim: Simulation) -> None:
        self.messages = Counter[str]()
        self.sent_bytes = Counter[PeerId]()
        self.received_bytes = Counter[PeerId]()
        sim.network.on_frame = self._on_frame

    def _on_frame(self, sender: PeerId, receiver: PeerId, frame: bytes) -> None:
        kind = message_type(frame)
        self.messages[kind] += 1
        if kind in LONG_MESSAGES:
            self.sent_bytes[sender] += len(frame)
            self.received_bytes[receiver] += len(frame)


async def start_large_run(trainers: int, *, dialable_every: int = 3, quorum: str = "committee") -> Simulation:
    """Start a run, and wait until a round has counted all trainers."""
    make_charter = open_charter if quorum == "committee" else consortium_charter
    charter = make_charter(genesis=1, round_s=SHORT_ROUND_S, elements=512, ceiling_s=10.0)
    behind_nat = {number for number in range(trainers + 1) if number % dialable_every != 0}
    sim = await start_timed_run(trainers, behind_nat=behind_nat, rounds=1, charter=charter)
    while len(counted_peers(sim, 0)) < trainers:
        await run_more_rounds(sim, 1)
    return sim


def count_failed_attempts(sim: Simulation) -> int:
    return len(events_of_all_peers(sim, events.RoundAborted)) + len(events_of_all_peers(sim, events.RoundInDoubt))


def kill_soon(sim: Simulation, number: int) -> None:
    """Kill a peer as soon as the current task has yielded, unless it is dead by then."""

    def kill() -> None:
        if sim.is_alive(number):
            sim.kill(number)

    asyncio.get_running_loop().call_soon(kill)


async def send_false_copy(stream: AuditedStream, *_: object) -> None:
    await stream.send(wire.PassedIs(wire.encode(wire.Committed(b"another frame"))))


@pytest.mark.parametrize("quorum", [pytest.param("committee", marks=LONG), pytest.param("majority", marks=LAB)])
def test_the_busiest_peers_bytes_grow_no_faster_than_the_peers(quorum: str) -> None:
    async def measure_busiest_peer(trainers: int) -> int:
        sim = await start_large_run(trainers, dialable_every=4, quorum=quorum)
        meter = TrafficMeter(sim)
        await run_more_rounds(sim, 1)

        assert len(counted_peers(sim, 0)) == trainers
        assert meter.messages["PassedIs"] >= trainers // 2
        await finish_and_check(sim)
        return max(*meter.sent_bytes.values(), *meter.received_bytes.values())

    # In so narrow a tree, some forwarders have all their children even in the smaller run.
    with narrow_broadcast_tree(fan_out=2, few=DIRECT_COPIES):
        bytes_with_16 = run_virtual(measure_busiest_peer(trainers=16))
        bytes_with_32 = run_virtual(measure_busiest_peer(trainers=32))

    assert bytes_with_32 < 2.1 * bytes_with_16


@pytest.mark.parametrize("fault", ["lies", "is silent", pytest.param("dies", marks=LONG)])
def test_a_bad_forwarder_costs_its_children_a_wait_and_no_round(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = await start_large_run(trainers=12)
        forwarder = min(DIALABLE_OF_TWELVE - {0} - voting_peers(sim, 0))
        others = sim.peers.keys() - {forwarder}
        failed_attempts_before = count_failed_attempts(sim)
        children = []

        async def serve_badly(stream: AuditedStream, *_: object) -> None:
            children.append(stream.remote)
            if fault == "lies":
                await send_false_copy(stream)
                return
            if fault == "dies":
                kill_soon(sim, forwarder)
            await asyncio.sleep(600)

        monkeypatch.setattr(round_context(sim, forwarder).broadcast.cache, "serve", serve_badly)
        began_s = monotonic_s()
        await run_more_rounds(sim, 1, *others)

        assert children
        assert counted_peers(sim, 0) >= others - {0}
        assert count_failed_attempts(sim) == failed_attempts_before
        assert monotonic_s() - began_s < SHORT_ROUND_S + 2 + sim.charter.deadlines.floor_s
        blamed = {event.peer for event in events_of_all_peers(sim, events.FrameRefused)}
        assert blamed == ({sim.peers[forwarder].id} if fault == "lies" else set())
        await finish_and_check(sim)

    with narrow_broadcast_tree(fan_out=2, few=DIRECT_COPIES):
        run_virtual(main())


@LONG
def test_leader_serves_a_few_copies_if_all_forwarders_lie(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = await start_large_run(trainers=12)
        leader_number = number_of(sim, round_context(sim, 0).ballot(1).leader)
        leader = round_context(sim, leader_number)
        round_number = leader.round

        for number in DIALABLE_OF_TWELVE - {leader_number}:
            monkeypatch.setattr(round_context(sim, number).broadcast.cache, "serve", send_false_copy)
        await sim.until_round(round_number, *voting_peers(sim, 0))

        assert sim.decided(0, round_number).roster.ballot.leader == leader.me
        assert max(len(message.recipients) for message in leader.broadcast.cache._frames.values()) == DIRECT_COPIES
        # The peers that got no copy still catch up.
        await sim.until_round(round_number)
        await finish_and_check(sim)

    with narrow_broadcast_tree(fan_out=2, few=DIRECT_COPIES):
        run_virtual(main())


@LONG
def test_peers_outside_the_roster_get_the_record_from_participants() -> None:
    async def main() -> None:
        sim = await start_large_run(trainers=12)
        full_round = sim.committed(0) + 1

        with patch("swarm.net.wire.MAX_PEERS", 7):
            # Measure from the first commit of the round, when the record begins to spread.
            await wait_until(lambda: sim.committed(0) >= full_round, every_s=0.001)
            meter = TrafficMeter(sim)
            await sim.until_round(full_round)

        assert len(sim.decided(0, full_round).roster.participants) == 7
        assert any("at most 7 peers" in event.reason for event in events_of_all_peers(sim, events.RoundAborted))
        assert meter.messages["PassedIs"] >= 5
        assert meter.messages["PushRecord"] == 0
        await finish_and_check(sim)

    with narrow_broadcast_tree(fan_out=2, few=2):
        run_virtual(main())


@LONG
def test_many_voters_report_votes_by_digest_and_the_value_is_proposed_again() -> None:
    """The leader dies at the first vote. Joins for the next attempt report their votes without the long value."""

    async def main() -> None:
        sim = await start_large_run(trainers=9, dialable_every=2, quorum="majority")
        round_number = round_context(sim, 1).round
        first_ballot = round_context(sim, 1).ballot(1)
        leader = number_of(sim, first_ballot.leader)
        reported_votes: set[bytes] = set()

        def on_frame(sender: PeerId, receiver: PeerId, frame: bytes) -> None:
            kind = message_type(frame)
            if kind == "CastVote" and receiver == first_ballot.leader:
                kill_soon(sim, leader)
            elif kind == "JoinRound":
                join = wire.decode(wire.decode(frame, wire.JoinRound).join.payload, wire.Join)
                if join.accepted is not None:
                    reported_votes.add(join.accepted.value)

        sim.network.on_frame = on_frame
        survivors = sim.peers.keys() - {leader}
        await sim.until_round(round_number, *survivors)

        decided = sim.decided(1, round_number)
        assert decided.roster.ballot == first_ballot
        assert reported_votes == {decided.digest}
        await finish_and_check(sim)

    with narrow_broadcast_tree(fan_out=2, few=DIRECT_COPIES):
        run_virtual(main())


@LONG
@pytest.mark.parametrize("false_fields", [{"tokens": 1}, {"dialable": True}], ids=["tokens", "dialable"])
def test_volunteer_sends_no_update_if_its_roster_entry_differs_from_its_join(false_fields: dict[str, Any]) -> None:
    """In a large roster, the leader writes unsigned entries for the volunteers that do not vote."""

    async def main() -> None:
        sim = await start_small_run(trainers=5, behind_nat={3, 4, 5})
        victim = sim.peers[max({3, 4, 5} - voting_peers(sim, 0))]

        def pack_false_entries(participants: Sequence[Participant]) -> bytes:
            return pack_entries(
                replace(entry, **false_fields) if entry.peer == victim.id else entry for entry in participants
            )

        with patch("swarm.chain.voter_set.pack_entries", pack_false_entries):
            await run_more_rounds(sim, 1)
        assert counted_peers(sim, 0) == {1, 2, 3, 4, 5} - {victim.number}
        assert any("entry differs from its join" in event.reason for event in victim.events_of(events.FrameRefused))

        await run_more_rounds(sim, 2)
        assert victim.number in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())
