"""Tests of large rounds, with compact roster entries and a tree of forwarders that may fail or lie."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.chain.compact_entries import pack_entries
from swarm.chain.participant import Participant
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from tests.long import LAB, LONG
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    narrow_broadcast_tree,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import REGIONS, Simulation, make_charter, peer_identity, with_timed_rounds

_LONG_FRAMES = {"RosterClosed", "Propose", "Committed", "PushRecord", "RecordIs", "PassedIs", "FetchFrom", "JoinRound"}


class _Tag(msgspec.Struct):
    t: str


class Tap:
    """The bytes of rosters, values, records and joins, from now on."""

    def __init__(self, sim: Simulation) -> None:
        self.sent = Counter[PeerId]()
        self.received = Counter[PeerId]()
        self.frames = Counter[str]()
        sim.network.on_frame = self._on_frame

    def _on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        kind = msgspec.msgpack.decode(frame, type=_Tag).t
        self.frames[kind] += 1
        if kind in _LONG_FRAMES:
            self.sent[source] += len(frame)
            self.received[target] += len(frame)


async def crowd(trainers: int, *, dialable_every: int = 3, kind: str = "committee") -> Simulation:
    """A run in which all trainers have counted."""
    made = make_charter(1, elements=512, ceiling_s=10.0, regions=REGIONS[:1])
    behind_nat = {number for number in range(trainers + 1) if number % dialable_every}
    sim = await start_timed_run(
        trainers, behind_nat=behind_nat, rounds=2, charter=with_timed_rounds(made, ROUND_S, kind=kind)
    )
    while len(counted_peers(sim, 0)) < trainers:
        await run_more_rounds(sim, 1)
    return sim


def aborted(sim: Simulation) -> int:
    return sum(
        len(peer.events_of(events.RoundAborted)) + len(peer.events_of(events.RoundInDoubt))
        for peer in sim.peers.values()
    )


@pytest.mark.parametrize("kind", [pytest.param("committee", marks=LONG), pytest.param("majority", marks=LAB)])
def test_the_busiest_peers_bytes_grow_no_faster_than_the_peers(kind: str) -> None:
    async def most_bytes(trainers: int) -> int:
        sim = await crowd(trainers, dialable_every=4, kind=kind)
        tap = Tap(sim)
        await run_more_rounds(sim, 1)
        assert len(counted_peers(sim, 0)) == trainers
        assert tap.frames["PassedIs"] >= trainers // 2
        await finish_and_check(sim)
        return max(*tap.sent.values(), *tap.received.values())

    # A narrow tree has forwarders with all their children in the smaller run already.
    with memoised(), narrow_broadcast_tree(2, few=4):
        few = run_virtual(most_bytes(20))
        many = run_virtual(most_bytes(40))
    assert many < 2.1 * few


async def _dies(sim: Simulation, number: int, _: AuditedStream) -> None:
    asyncio.get_running_loop().call_soon(lambda: sim.is_alive(number) and sim.kill(number))
    await asyncio.sleep(600)


async def _is_silent(*_: object) -> None:
    await asyncio.sleep(600)


async def _lies(_sim: Simulation, _number: int, stream: AuditedStream) -> None:
    await stream.send(wire.PassedIs(wire.encode(wire.Committed(b"another frame"))))


@pytest.mark.parametrize("fault", [_lies, _is_silent, pytest.param(_dies, marks=LONG)])
def test_a_bad_forwarder_costs_its_children_a_wait_and_no_round(fault: Any) -> None:
    async def main() -> None:
        sim = await crowd(12)
        bad = min({3, 6, 9, 12} - voting_peers(sim, 0))
        before = aborted(sim)
        asked = []

        async def give(stream: AuditedStream, *_: object) -> None:
            asked.append(stream.remote)
            await fault(sim, bad, stream)

        round_context(sim, bad).broadcast.cache.serve = give
        began_s = monotonic_s()
        await run_more_rounds(sim, 1, *(sim.peers.keys() - {bad}))
        assert asked
        assert counted_peers(sim, 0) >= set(range(1, 13)) - {bad}
        assert aborted(sim) == before
        assert monotonic_s() - began_s < ROUND_S + 3
        named = {event.peer for peer in sim.peers.values() for event in peer.events_of(events.FrameRefused)}
        assert named == ({sim.peers[bad].id} if fault is _lies else set())
        await finish_and_check(sim)

    with memoised(), narrow_broadcast_tree(2, few=4):
        run_virtual(main())


@LONG
def test_leader_serves_a_few_copies_if_all_forwarders_lie() -> None:
    async def main() -> None:
        sim = await crowd(12)
        liars = [
            number for number in (0, 3, 6, 9, 12) if sim.peers[number].id != round_context(sim, 0).ballot(1).leader
        ]
        for number in liars:
            round_context(sim, number).broadcast.cache.serve = lambda stream, *_: _lies(sim, 0, stream)
        leader = next(round_context(sim, number) for number in {0, 3, 6, 9, 12} - set(liars))
        round_number = leader.round
        await sim.until_round(round_number, *voting_peers(sim, 0))
        assert sim.decided(0, round_number).roster.ballot.leader == leader.me
        assert max(len(frame.recipients) for frame in leader.broadcast.cache._frames.values()) == 4
        await sim.until_round(round_number)
        await finish_and_check(sim)

    with memoised(), narrow_broadcast_tree(2, few=4):
        run_virtual(main())


@LONG
def test_peers_outside_the_roster_get_the_record_from_participants() -> None:
    async def main() -> None:
        sim = await crowd(12)
        before = sim.committed(0)
        with patch("swarm.net.wire.MAX_PEERS", 7):
            await wait_until(lambda: sim.committed(0) > before, 0.001)
            tap = Tap(sim)
            await sim.until_round(before + 1)
        assert len(sim.decided(0, before + 1).roster.participants) == 7
        assert any(
            "at most 7 peers" in event.reason
            for peer in sim.peers.values()
            for event in peer.events_of(events.RoundAborted)
        )
        assert tap.frames["PassedIs"] >= 5
        assert not tap.frames["PushRecord"]
        await finish_and_check(sim)

    with memoised(), narrow_broadcast_tree(2, few=2):
        run_virtual(main())


@LONG
def test_many_voters_report_votes_by_digest_and_the_value_is_proposed_again() -> None:
    async def main() -> None:
        sim = await crowd(9, dialable_every=2, kind="majority")
        ctx = round_context(sim, 1)
        round_number = ctx.round
        first = ctx.ballot(1)
        leader = next(number for number, peer in sim.peers.items() if peer.id == first.leader)
        reported: list[bytes] = []

        def on_frame(source: PeerId, target: PeerId, frame: bytes) -> None:
            kind = msgspec.msgpack.decode(frame, type=_Tag).t
            if kind == "CastVote" and target == first.leader:
                asyncio.get_running_loop().call_soon(lambda: sim.is_alive(leader) and sim.kill(leader))
            elif kind == "JoinRound":
                accepted = wire.decode(wire.decode(frame, wire.JoinRound).join.payload, wire.Join).accepted
                reported.extend([] if accepted is None else [accepted.value])

        sim.network.on_frame = on_frame
        await sim.until_round(round_number, *(sim.peers.keys() - {leader}))
        decided = sim.decided(1, round_number)
        assert decided.roster.ballot == first
        assert set(reported) == {decided.digest}
        await finish_and_check(sim)

    with memoised(), narrow_broadcast_tree(2, few=4):
        run_virtual(main())


@LONG
@pytest.mark.parametrize("lie", [{"tokens": 1}, {"dialable": True}])
def test_volunteer_sends_no_update_if_its_roster_entry_differs_from_its_join(lie: dict[str, Any]) -> None:
    async def main() -> None:
        sim = await start_timed_run(5, behind_nat={3, 4, 5})
        victim = max({3, 4, 5} - voting_peers(sim, 0))

        def forged(participants: Sequence[Participant]) -> bytes:
            return pack_entries(
                replace(participant, **lie) if participant.peer == peer_identity(victim).peer_id else participant
                for participant in participants
            )

        with patch("swarm.chain.voter_set.pack_entries", forged):
            await run_more_rounds(sim, 1)
        assert counted_peers(sim, 0) == {1, 2, 3, 4, 5} - {victim}
        assert any(
            "entry differs from its join" in each.reason for each in sim.peers[victim].events_of(events.FrameRefused)
        )
        await run_more_rounds(sim, 2)
        assert victim in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())
