"""Streams to peers that cannot be dialled, in memory: they arrive, and the relay is bounded and reads nothing."""

import asyncio
from typing import Any

import msgspec
import numpy as np
import pytest

from swarm.charter import passport as passports
from swarm.charter.passport import issue
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.nat.relay import MAX_JOINED_OBSERVERS, MAX_JOINED_PER_PEER, MAX_PARKED, Relay
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.transport import Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind, Permit
from tests.simulation import CREATED_S, MEMBER_KEYS
from tests.unit.net.relay_network import (
    BO,
    CY,
    ENTRIES,
    HUB,
    MALLORY,
    NOW_S,
    PLENTY,
    RUN,
    SECRET,
    Below,
    Fleet,
    Node,
    run,
)


def test_frames_of_any_length_arrive_and_the_relay_reads_none() -> None:
    async def scenario() -> None:
        fleet = Fleet()
        passed: list[bytes] = []
        fleet.network.on_frame = lambda source, target, data: passed.append(data)
        async with fleet:
            stream = await fleet.bo.hello(CY.peer_id)
            for payload in (SECRET, b"", b"x"):
                await stream.send(wire.CharterIs(payload))
                assert (await stream.receive(wire.CharterIs, PLENTY)).charter == payload
            assert fleet.cy.served == [BO.peer_id], "as the one that it proved to be"
            stream.close()
        assert passed
        assert not any(SECRET[:30] in data for data in passed)
        relayed = fleet.hub.ledger.totals[Kind.RELAYED]
        assert relayed > 2 * len(SECRET), "the relay has on record what passed, both ways"
        assert fleet.bo.ledger.totals[Kind.CHARTER] > len(SECRET) < fleet.bo.ledger.totals[Kind.RELAYED]

    run(scenario)


def test_peer_without_a_known_address_is_dialled_at_its_announced_one() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            below = fleet.bo.below
            dialled = list[PeerId]()
            below.unknown = {HUB.peer_id}

            async def dial(peer: PeerId) -> bool:
                dialled.append(peer)
                below.unknown -= {HUB.peer_id}
                return peer == HUB.peer_id

            with pytest.raises(StreamLostError):
                await fleet.bo.relayed.open(HUB.peer_id)
            fleet.bo.relayed.dial = dial
            for _ in range(2):
                (await fleet.bo.hello(HUB.peer_id)).close()
            with pytest.raises(StreamLostError):
                await fleet.bo.relayed.open(MALLORY.peer_id)
            assert dialled == [HUB.peer_id, MALLORY.peer_id], "only where there was no way"

    run(scenario)


def test_each_new_stream_including_bulk_gets_another_parked_stream() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            for _ in range(3):
                stream = await fleet.bo.transport.open_bulk(CY.peer_id)
                await stream.send(fleet.bo.caller._hello())
                await stream.send(wire.GetStatus())
                await stream.send(wire.CharterIs(b"again"))
                assert (await stream.receive(wire.CharterIs, PLENTY)).charter == b"again"
                stream.close()
                await asyncio.sleep(0.1)
            assert len(fleet.cy.served) == 3

    run(scenario)


def test_streams_that_end_together_leave_the_peer_reachable() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            streams: list[AuditedStream] = []
            for _ in range(3):
                streams.append(await fleet.bo.hello(CY.peer_id))
                await asyncio.sleep(0.1)
            for stream in streams:
                stream.close()
            await asyncio.sleep(10.0)
            assert list(fleet.hub.relay._parked) == [CY.peer_id]
            assert not fleet.hub.relay._joined_counts
            last = await fleet.bo.hello(CY.peer_id)
            await last.send(wire.CharterIs(b"still here"))
            assert (await last.receive(wire.CharterIs, PLENTY)).charter == b"still here"

    run(scenario)


def test_lost_parked_stream_is_reported_but_a_used_one_is_not() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            lost_at: list[float] = []
            fleet.cy.relayed.lost = lambda: lost_at.append(asyncio.get_running_loop().time())
            (await fleet.bo.hello(CY.peer_id)).close()
            await asyncio.sleep(10.0)
            assert lost_at == []
            fleet.network.kill(HUB.peer_id)
            await asyncio.sleep(60.0)
            assert len(lost_at) == 1, "and not again at each try to park anew"

    run(scenario)


def test_bulk_stream_tries_hole_punching_and_falls_back_to_the_relay() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            fleet.cy.relayed.host, fleet.bo.relayed.host = "198.51.100.7", "203.0.113.9"
            stream = await fleet.bo.relayed.open_bulk(CY.peer_id)
            assert stream.remote == CY.peer_id
            await asyncio.sleep(0.1)
            assert fleet.bo.below.arranged == ["203.0.113.9"]
            assert fleet.cy.below.arranged == ["198.51.100.7", "203.0.113.9"], "over a stream of its own"
            fleet.bo.below.arranged = []
            await fleet.bo.relayed.open_bulk(CY.peer_id)
            assert fleet.bo.below.arranged == [], "what has failed is not tried with every stream"

    run(scenario)


def test_peer_without_a_parked_stream_is_reported_as_unreachable() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            with pytest.raises(StreamLostError, match="has parked no stream here"):
                await fleet.cy.transport.open(BO.peer_id)

    run(scenario)


def test_streams_fail_when_the_relay_dies_and_work_again_when_it_returns() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            stream = await fleet.bo.hello(CY.peer_id)
            fleet.network.kill(HUB.peer_id)
            with pytest.raises(StreamLostError):
                await stream.receive(wire.CharterIs, PLENTY)
            again = Node(fleet.network, HUB, dialable=True, relay=None)
            await again.transport.serve(again.server.handle)
            await asyncio.sleep(10.0)
            stream = await fleet.bo.hello(CY.peer_id)
            await stream.send(wire.CharterIs(b"back"))
            assert (await stream.receive(wire.CharterIs, PLENTY)).charter == b"back"

    run(scenario)


class Forging(Relay):
    """A relay that flips a bit in the third frame that comes from a parked stream's other end."""

    def __init__(self) -> None:
        super().__init__()
        self.frames = 0

    async def _join(self, stream: AuditedStream, peer: PeerId, is_observer: bool) -> None:
        forging = self

        class Flipping(AuditedStream):
            async def receive(self, expected: Any, max_bytes: int) -> Any:
                frame = await super().receive(expected, max_bytes)
                forging.frames += 1
                if forging.frames != 3:
                    return frame
                data = bytearray(frame.data)
                data[len(data) // 2] ^= 1
                return wire.RelayData(memoryview(data))

        await super()._join(Flipping(stream._stream, stream._ledger, stream._standing_permit), peer, is_observer)


def test_a_frame_that_the_relay_alters_ends_the_stream() -> None:
    async def scenario() -> None:
        relay = Forging()
        async with Fleet(relay) as fleet:
            stream = await fleet.bo.hello(CY.peer_id)  # its key, its hello, and the request that is altered
            with pytest.raises(StreamLostError):
                await stream.send(wire.CharterIs(b"x"))
                await stream.receive(wire.CharterIs, PLENTY)
            assert relay.frames >= 3
            assert not fleet.cy.served

    run(scenario)


def test_relay_that_impersonates_the_target_is_detected() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            hub = fleet.hub

            async def pretend(stream: AuditedStream, request: wire.Park | wire.RelayTo, *, is_observer: bool) -> None:
                sealed = wire.decode((await stream.receive(wire.RelayData, PLENTY)).data, wire.Sealed)
                key = wire.unseal(sealed, wire.RelayKey)
                own = wire.seal(HUB, wire.RelayKey(RUN.id, BO.peer_id, bytes(range(32)), key.key, False))
                await stream.send(wire.RelayData(memoryview(wire.encode_sealed(own))))
                await stream.receive(wire.RelayData, PLENTY)

            hub.relay.attend = pretend  # type: ignore[method-assign]
            with pytest.raises(StreamLostError, match="not who it should be"):
                await fleet.bo.transport.open(CY.peer_id)

    run(scenario)


def test_what_one_peer_may_park_and_join_is_bounded() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            for _ in range(MAX_PARKED - 1):
                await fleet.cy.caller.open(HUB.peer_id, wire.Park(), 5.0)
            refused = await fleet.cy.caller.open(HUB.peer_id, wire.Park(), 5.0)
            with pytest.raises(StreamLostError):
                await refused.receive(wire.RelayFrom, PLENTY)
            fleet.hub.relay._joined_counts[BO.peer_id] = MAX_JOINED_PER_PEER
            with pytest.raises(StreamLostError, match="too many streams"):
                await fleet.bo.transport.open(CY.peer_id)

    run(scenario)


def test_relayed_observer_gets_only_observer_access() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            signed = issue(MEMBER_KEYS[0], RUN.charter, MALLORY.peer_id, "DE", NOW_S + 1000, CREATED_S, "observer")
            hello = wire.Hello(RUN.id, passports.encode(signed))
            fleet.network.transport(MALLORY.peer_id, dialable=False)
            below = Below(fleet.network, MALLORY.peer_id)
            standing = Gate(region="", label=Label.PRIVATE, min_contributors=99).protocol_permit
            ledger = Ledger(None, lambda: 0.0)
            watching = RelayedTransport(
                below, Caller(AuditedTransport(below, ledger, standing), hello), MALLORY, RUN.id
            )
            watching.announced = lambda: ENTRIES
            caller = Caller(AuditedTransport(watching, ledger, standing), hello)
            answer = await caller.ask(CY.peer_id, wire.GetCharter(), wire.CharterIs, PLENTY, 5.0)
            assert answer == wire.CharterIs(b"")
            with pytest.raises(ProtocolError, match="an observer takes no part"):
                await caller.ask(CY.peer_id, wire.GetStatus(), wire.Status, PLENTY, 5.0)
            assert not fleet.cy.served
            assert fleet.cy.server.refused == 1
            fleet.hub.relay._observer_streams = MAX_JOINED_OBSERVERS
            with pytest.raises(StreamLostError, match="too many streams"):
                await watching.open(CY.peer_id)
            (await fleet.bo.hello(CY.peer_id)).close()  # the limit on observers does not affect participants

    run(scenario)


def test_concurrent_streams_wait_for_the_next_parked_stream() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            opening = [asyncio.create_task(fleet.bo.hello(CY.peer_id)) for _ in range(4)]
            streams = [await each for each in opening]
            for stream in streams:
                await stream.send(wire.CharterIs(b"still there?"))
                assert await stream.receive(wire.CharterIs, PLENTY) == wire.CharterIs(b"still there?")
            assert fleet.cy.served == [BO.peer_id] * 4
            for stream in streams:
                stream.close()
            assert not fleet.hub.relay._parked_counts[BO.peer_id]

    run(scenario)


def test_a_peer_that_can_be_dialled_is_dialled() -> None:
    async def scenario() -> None:
        async with Fleet() as fleet:
            stream: Stream = await fleet.bo.relayed.open(HUB.peer_id)
            stream.close()
            assert not fleet.bo.ledger.totals[Kind.RELAYED]
            with pytest.raises((StreamLostError, ProtocolError)):
                await fleet.bo.relayed.open(MALLORY.peer_id)

    run(scenario)


def test_a_single_update_goes_through_no_relay_abroad() -> None:
    """The relay cannot read the update, and yet must not have it. All other frames may pass."""

    async def scenario() -> None:
        grid = RUN.grid
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=3)
        permit = gate.check_update(
            round_number=1,
            update_N=np.zeros(grid.elements, np.float32),
            grid=grid,
            max_rms=1.0,
            recipients={CY.peer_id: "eu"},
            regions={"eu", "asia"},
        )
        small = gate.check_aggregate(members=2, recipient=CY.peer_id, recipient_region="eu")
        enough = gate.check_aggregate(members=3, recipient=CY.peer_id, recipient_region="eu")
        assert isinstance(permit, Permit)
        assert isinstance(small, Permit)
        assert isinstance(enough, Permit)
        part = wire.Part(0, memoryview(b"x"))
        result = wire.ChunkResult(0, b"1", memoryview(b"x"))
        for region, may in (("eu", True), ("asia", False), ("", False)):
            fleet = Fleet()
            entries = dict(ENTRIES)
            if region:
                entries[HUB.peer_id] = msgspec.structs.replace(ENTRIES[HUB.peer_id], region=region)
            else:
                del entries[HUB.peer_id]
            fleet.bo.relayed.announced = lambda entries=entries: entries
            async with fleet:
                stream = await fleet.bo.hello(CY.peer_id)
                before = fleet.bo.ledger.totals[Kind.UPDATE]
                for frame, leave in ((part, permit), (result, small)):
                    if may:
                        await stream.send(frame, leave)
                        continue
                    with pytest.raises(StreamLostError, match="outside region eu"):
                        await stream.send(frame, leave)
                await stream.send(result, enough)
                assert (fleet.bo.ledger.totals[Kind.UPDATE] > before) == may
                stream.close()

    run(scenario)


def test_concurrent_requests_respect_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.net.nat.relay.MAX_JOINED_PER_PEER", 3)

    async def scenario() -> None:
        async with Fleet() as fleet:
            opened = await asyncio.gather(*(fleet.bo.hello(CY.peer_id) for _ in range(6)), return_exceptions=True)
            assert sum("too many streams" in str(each) for each in opened) == 3
            await asyncio.sleep(1)
            assert fleet.cy.served == [BO.peer_id] * 3

    run(scenario)
