"""Streams to peers that cannot be dialled: they arrive, and the relay is bounded and reads nothing.

A peer behind NAT *parks* a stream at a dialable peer, its *relay*. When somebody calls, the relay *joins* the caller's
stream to the parked one, and the peer parks a new one. Here the hub is the relay, and Bo calls Cy through it.
"""

import asyncio
from typing import Any

import numpy as np
import pytest

from swarm.charter import passport as passports
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.nat.relay import MAX_JOINED_OBSERVERS, MAX_JOINED_PER_PEER, MAX_PARKED, Relay
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind, Permit
from tests.async_tests import in_virtual_time
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.net.relay_network import (
    ANNOUNCEMENTS,
    BO,
    CY,
    HUB,
    LONG_SECRET,
    MAX_FRAME_BYTES,
    NOW_S,
    RUN,
    SECRET_PHRASE,
    DirectTransport,
    EchoPeer,
    RelayNetwork,
    is_echoed,
    make_announcement,
)

OUTSIDER = peer_identity(3)
"""A peer that has no announcement and serves nothing."""

# Under this policy, only sums of at least three members' updates may leave the region.
GATE = Gate(region="eu", label=Label.OPEN, min_contributors=3)
UPDATE_FRAME = wire.Part(chunk=0, data=memoryview(b"x"))
SUM_FRAME = wire.ChunkResult(chunk=0, contributors=b"1", data=memoryview(b"x"))


def permit_update_to_cy() -> Permit:
    permit = GATE.check_update(
        round_number=1,
        update_N=np.zeros(RUN.grid.elements, np.float32),
        grid=RUN.grid,
        max_rms=1.0,
        recipients={CY.peer_id: "eu"},
        regions={"eu", "asia"},
    )
    assert isinstance(permit, Permit)
    return permit


def permit_sum_to_cy(*, members: int) -> Permit:
    permit = GATE.check_aggregate(members=members, recipient=CY.peer_id, recipient_region="eu")
    assert isinstance(permit, Permit)
    return permit


@in_virtual_time
async def test_frames_of_any_length_arrive_and_the_relay_reads_none() -> None:
    peers = RelayNetwork()
    frames_on_the_wire = peers.record_frames()

    async with peers:
        stream = await peers.bo.open_echo_stream(CY)
        for payload in (LONG_SECRET, b"", b"x"):
            assert await is_echoed(stream, payload)
        stream.close()

    assert peers.cy.served_peers == [BO.peer_id], "Cy sees the caller, and not the relay"
    assert frames_on_the_wire
    assert not any(SECRET_PHRASE in frame for frame in frames_on_the_wire)
    # The relay's ledger has both directions. Bo's has the frame itself, and again its encrypted form.
    assert peers.hub.ledger.totals[Kind.RELAYED] > 2 * len(LONG_SECRET)
    assert peers.bo.ledger.totals[Kind.CHARTER] > len(LONG_SECRET)
    assert peers.bo.ledger.totals[Kind.RELAYED] > len(LONG_SECRET)


@in_virtual_time
async def test_peer_without_a_known_address_is_dialled_at_its_announced_one() -> None:
    async with RelayNetwork() as peers:
        dialled_peers: list[PeerId] = []

        async def dial_announced_address(peer: PeerId) -> bool:
            dialled_peers.append(peer)
            peers.bo.direct.unknown_peers = set()
            return peer == HUB.peer_id

        peers.bo.direct.unknown_peers = {HUB.peer_id}
        with pytest.raises(StreamLostError):
            await peers.bo.relayed.open(HUB.peer_id)

        peers.bo.relayed.dial = dial_announced_address
        for _ in range(2):
            stream = await peers.bo.open_echo_stream(HUB)
            stream.close()
        with pytest.raises(StreamLostError):
            await peers.bo.relayed.open(OUTSIDER.peer_id)

        assert dialled_peers == [HUB.peer_id, OUTSIDER.peer_id], "the second stream to the hub already had a route"


@in_virtual_time
async def test_each_new_stream_including_bulk_gets_another_parked_stream() -> None:
    async with RelayNetwork() as peers:
        for _ in range(3):
            stream = await peers.bo.open_echo_stream(CY, is_bulk=True)
            assert await is_echoed(stream, b"again")
            stream.close()
            await asyncio.sleep(0.1)

        assert len(peers.cy.served_peers) == 3


@in_virtual_time
async def test_streams_that_end_together_leave_the_peer_reachable() -> None:
    async with RelayNetwork() as peers:
        streams: list[AuditedStream] = []
        for _ in range(3):
            streams.append(await peers.bo.open_echo_stream(CY))
            await asyncio.sleep(0.1)

        for stream in streams:
            stream.close()
        await asyncio.sleep(10.0)

        assert list(peers.hub.relay._parked) == [CY.peer_id]
        assert not peers.hub.relay._joined_counts
        assert await is_echoed(await peers.bo.open_echo_stream(CY), b"still here")


@in_virtual_time
async def test_lost_parked_stream_is_reported_but_a_used_one_is_not() -> None:
    async with RelayNetwork() as peers:
        reports: list[str] = []
        peers.cy.relayed.lost = lambda: reports.append("lost")

        stream = await peers.bo.open_echo_stream(CY)
        stream.close()
        await asyncio.sleep(10.0)
        assert reports == []

        peers.network.kill(HUB.peer_id)
        await asyncio.sleep(60.0)
        assert reports == ["lost"], "failed attempts to park again are not reported"


@in_virtual_time
async def test_bulk_stream_tries_hole_punching_and_falls_back_to_the_relay() -> None:
    bos_host = "203.0.113.9"
    cys_host = "198.51.100.7"
    async with RelayNetwork() as peers:
        peers.bo.relayed.host = bos_host
        peers.cy.relayed.host = cys_host

        stream = await peers.bo.relayed.open_bulk(CY.peer_id)
        await asyncio.sleep(0.1)

        assert stream.remote == CY.peer_id
        assert peers.bo.direct.punch_hosts == [bos_host]
        assert peers.cy.direct.punch_hosts == [cys_host, bos_host]

        # After that failure, the next stream does not try again.
        peers.bo.direct.punch_hosts = []
        await peers.bo.relayed.open_bulk(CY.peer_id)
        assert peers.bo.direct.punch_hosts == []


@in_virtual_time
async def test_peer_without_a_parked_stream_is_reported_as_unreachable() -> None:
    async with RelayNetwork() as peers:
        with pytest.raises(StreamLostError, match="has parked no stream here"):
            await peers.cy.transport.open(BO.peer_id)


@in_virtual_time
async def test_streams_fail_when_the_relay_dies_and_work_again_when_it_returns() -> None:
    async with RelayNetwork() as peers:
        stream = await peers.bo.open_echo_stream(CY)

        peers.network.kill(HUB.peer_id)
        with pytest.raises(StreamLostError):
            await stream.receive(wire.CharterIs, MAX_FRAME_BYTES)

        restarted_hub = EchoPeer(peers.network, HUB, dialable=True)
        await restarted_hub.start()
        await asyncio.sleep(10.0)
        assert await is_echoed(await peers.bo.open_echo_stream(CY), b"back")


class TamperedStream(AuditedStream):
    """A caller's stream at the relay, in which one bit of the third frame is flipped.

    The caller first sends its key and its hello, so the third frame is its request.
    """

    frames_received = 0

    async def receive(self, expected: Any, max_bytes: int) -> Any:
        frame = await super().receive(expected, max_bytes)
        self.frames_received += 1
        if self.frames_received != 3:
            return frame
        data = bytearray(frame.data)
        data[len(data) // 2] ^= 1
        return wire.RelayData(memoryview(data))


class TamperingRelay(Relay):
    callers_stream: TamperedStream

    async def _join(self, stream: AuditedStream, peer: PeerId, is_observer: bool) -> None:
        self.callers_stream = TamperedStream(stream._stream, stream._ledger, stream._standing_permit)
        await super()._join(self.callers_stream, peer, is_observer)


@in_virtual_time
async def test_a_frame_that_the_relay_alters_ends_the_stream() -> None:
    relay = TamperingRelay()
    async with RelayNetwork(relay) as peers:
        stream = await peers.bo.open_echo_stream(CY)

        with pytest.raises(StreamLostError):
            await is_echoed(stream, b"x")

        assert relay.callers_stream.frames_received >= 3
        assert not peers.cy.served_peers


async def answer_with_the_hubs_own_key(stream: AuditedStream, request: wire.Frame, *, is_observer: bool) -> None:
    """Answer Bo's key exchange at the relay, instead of passing it on."""
    first_frame = await stream.receive(wire.RelayData, MAX_FRAME_BYTES)
    bos_key = wire.unseal(wire.decode(first_frame.data, wire.Sealed), wire.RelayKey)
    hubs_key = wire.RelayKey(RUN.id, peer=BO.peer_id, key=bytes(range(32)), answers=bos_key.key, punches=False)
    await stream.send(wire.RelayData(memoryview(wire.encode_sealed(wire.seal(HUB, hubs_key)))))
    await stream.receive(wire.RelayData, MAX_FRAME_BYTES)


@in_virtual_time
async def test_relay_that_impersonates_the_target_is_detected() -> None:
    async with RelayNetwork() as peers:
        peers.hub.relay.attend = answer_with_the_hubs_own_key  # type: ignore[method-assign]

        with pytest.raises(StreamLostError, match="not who it should be"):
            await peers.bo.transport.open(CY.peer_id)


@in_virtual_time
async def test_parked_streams_of_one_peer_are_bounded() -> None:
    async with RelayNetwork() as peers:
        # Cy has already parked one stream.
        for _ in range(MAX_PARKED - 1):
            await peers.cy.direct_caller.open(HUB.peer_id, wire.Park(), limit_s=5.0)

        excess_stream = await peers.cy.direct_caller.open(HUB.peer_id, wire.Park(), limit_s=5.0)

        with pytest.raises(StreamLostError):
            await excess_stream.receive(wire.RelayFrom, MAX_FRAME_BYTES)


@in_virtual_time
async def test_joined_streams_of_one_peer_are_bounded() -> None:
    async with RelayNetwork() as peers:
        peers.hub.relay._joined_counts[BO.peer_id] = MAX_JOINED_PER_PEER

        with pytest.raises(StreamLostError, match="too many streams"):
            await peers.bo.transport.open(CY.peer_id)


@in_virtual_time
async def test_concurrent_requests_respect_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limit = 3
    monkeypatch.setattr("swarm.net.nat.relay.MAX_JOINED_PER_PEER", limit)
    async with RelayNetwork() as peers:
        calls = [peers.bo.open_echo_stream(CY) for _ in range(2 * limit)]

        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(1)

        refusals = [outcome for outcome in outcomes if "too many streams" in str(outcome)]
        assert len(refusals) == limit
        assert peers.cy.served_peers == [BO.peer_id] * limit


def make_observer(peers: RelayNetwork) -> Caller:
    """Return a caller behind NAT that has an observer's passport and can use relays."""
    passport = passports.issue(
        MEMBER_KEYS[0], RUN.charter, OUTSIDER.peer_id, "DE", expires_s=NOW_S + 1000, now_s=CREATED_S, role="observer"
    )
    hello = wire.Hello(RUN.id, passports.encode(passport))
    permit = Gate(region="", label=Label.PRIVATE, min_contributors=99).protocol_permit
    ledger = Ledger(path=None, clock=lambda: 0.0)

    peers.network.transport(OUTSIDER.peer_id, dialable=False)
    direct = DirectTransport(peers.network, OUTSIDER.peer_id)
    relayed = RelayedTransport(direct, Caller(AuditedTransport(direct, ledger, permit), hello), OUTSIDER, RUN.id)
    relayed.announced = lambda: ANNOUNCEMENTS
    return Caller(AuditedTransport(relayed, ledger, permit), hello)


@in_virtual_time
async def test_relayed_observer_gets_only_observer_access() -> None:
    async with RelayNetwork() as peers:
        observer = make_observer(peers)

        answer = await observer.ask(CY.peer_id, wire.GetCharter(), wire.CharterIs, MAX_FRAME_BYTES, limit_s=5.0)
        with pytest.raises(ProtocolError, match="an observer takes no part"):
            await observer.ask(CY.peer_id, wire.GetStatus(), wire.Status, MAX_FRAME_BYTES, limit_s=5.0)

        assert answer == wire.CharterIs(b"")
        assert not peers.cy.served_peers
        assert peers.cy.server.refused == 1


@in_virtual_time
async def test_limit_on_observers_does_not_affect_participants() -> None:
    async with RelayNetwork() as peers:
        observer = make_observer(peers)
        peers.hub.relay._observer_streams = MAX_JOINED_OBSERVERS

        with pytest.raises(StreamLostError, match="too many streams"):
            await observer.open(CY.peer_id, wire.GetCharter(), limit_s=5.0)
        assert await is_echoed(await peers.bo.open_echo_stream(CY), b"x")


@in_virtual_time
async def test_concurrent_streams_wait_for_the_next_parked_stream() -> None:
    async with RelayNetwork() as peers:
        streams = await asyncio.gather(*(peers.bo.open_echo_stream(CY) for _ in range(4)))

        for stream in streams:
            assert await is_echoed(stream, b"still there?")
        assert peers.cy.served_peers == [BO.peer_id] * len(streams)
        for stream in streams:
            stream.close()
        assert not peers.hub.relay._parked_counts[BO.peer_id]


@in_virtual_time
async def test_a_peer_that_can_be_dialled_is_dialled() -> None:
    async with RelayNetwork() as peers:
        stream = await peers.bo.relayed.open(HUB.peer_id)
        stream.close()

        assert not peers.bo.ledger.totals[Kind.RELAYED]


@in_virtual_time
async def test_unannounced_peer_cannot_be_reached() -> None:
    async with RelayNetwork() as peers:
        with pytest.raises((StreamLostError, ProtocolError)):
            await peers.bo.relayed.open(OUTSIDER.peer_id)


@in_virtual_time
async def test_updates_and_sums_pass_a_relay_in_the_same_region() -> None:
    async with RelayNetwork() as peers:
        stream = await peers.bo.open_echo_stream(CY)
        assert not peers.bo.ledger.totals[Kind.UPDATE]

        await stream.send(UPDATE_FRAME, permit_update_to_cy())
        await stream.send(SUM_FRAME, permit_sum_to_cy(members=2))
        await stream.send(SUM_FRAME, permit_sum_to_cy(members=3))

        assert peers.bo.ledger.totals[Kind.UPDATE] > 0
        stream.close()


@pytest.mark.parametrize("hubs_region", ["asia", None], ids=["abroad", "unknown"])
@in_virtual_time
async def test_only_large_sums_pass_a_relay_outside_the_region(hubs_region: str | None) -> None:
    """The relay cannot read what it passes on, but the data policy still counts it as a recipient."""
    announcements = dict(ANNOUNCEMENTS)
    if hubs_region is None:
        del announcements[HUB.peer_id]
    else:
        announcements[HUB.peer_id] = make_announcement(HUB, dialable=True, region=hubs_region)
    peers = RelayNetwork()
    peers.bo.relayed.announced = lambda: announcements

    async with peers:
        stream = await peers.bo.open_echo_stream(CY)
        with pytest.raises(StreamLostError, match="outside region eu"):
            await stream.send(UPDATE_FRAME, permit_update_to_cy())
        with pytest.raises(StreamLostError, match="outside region eu"):
            await stream.send(SUM_FRAME, permit_sum_to_cy(members=2))
        await stream.send(SUM_FRAME, permit_sum_to_cy(members=3))
        stream.close()

    assert not peers.bo.ledger.totals[Kind.UPDATE]
