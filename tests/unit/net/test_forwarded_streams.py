"""Streams of a peer behind an HTTP proxy: a relay forwards them, within limits and borders, and reads nothing.

Bo's proxy lets it reach only the hub. To call Dee, whom all others can dial, Bo asks the hub to *forward* a stream.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import SEND_LIMIT_S
from swarm.net.nat import circuit, relay
from swarm.net.nat.relay import Relay
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Kind, Permit
from tests.async_tests import in_virtual_time
from tests.simulation import peer_identity
from tests.unit.net.relay_network import (
    ANNOUNCEMENTS,
    BO,
    CY,
    HUB,
    LONG_SECRET,
    MAX_FRAME_BYTES,
    RUN,
    SECRET_PHRASE,
    EchoPeer,
    RelayNetwork,
    is_echoed,
    make_announcement,
)

DEE = peer_identity(3)


class ProxiedNetwork(RelayNetwork):
    dee: EchoPeer


@asynccontextmanager
async def start_network(*, hubs_region: str = "eu", is_hub_plain: bool = False) -> AsyncIterator[ProxiedNetwork]:
    """Start the peers, with Bo behind its proxy.

    Args:
        is_hub_plain: Whether the hub is a plain bootstrap node, which is no peer of the run and has no announcement.
    """
    announcements = dict(ANNOUNCEMENTS)
    announcements[DEE.peer_id] = make_announcement(DEE, dialable=True)
    if is_hub_plain:
        del announcements[HUB.peer_id]
    else:
        announcements[HUB.peer_id] = make_announcement(HUB, dialable=True, region=hubs_region)

    async with ProxiedNetwork(hubs_relay=Relay() if is_hub_plain else None) as peers:
        peers.dee = EchoPeer(peers.network, DEE, dialable=True)
        await peers.dee.start()
        for peer in (peers.hub, peers.bo, peers.dee):
            peer.relayed.announced = lambda: announcements
        peers.bo.direct.proxy = "proxy.example:3128"
        peers.bo.direct.forwarders = [HUB.peer_id]
        peers.bo.direct.unknown_peers = {DEE.peer_id}
        peers.hub.direct.connected_peers = [DEE.peer_id]
        yield peers


@in_virtual_time
async def test_frames_arrive_unread_and_are_in_every_ledger() -> None:
    async with start_network() as peers:
        frames_on_the_wire = peers.record_frames()

        stream = await peers.bo.open_echo_stream(DEE)
        assert await is_echoed(stream, LONG_SECRET)

        assert peers.dee.served_peers == [BO.peer_id]
        assert frames_on_the_wire
        assert not any(SECRET_PHRASE in frame for frame in frames_on_the_wire)
        # The relay's ledger has both directions. Each end's has the frame itself, and again its encrypted form.
        assert peers.hub.ledger.totals[Kind.RELAYED] > 2 * len(LONG_SECRET)
        for end in (peers.bo, peers.dee):
            assert end.ledger.totals[Kind.CHARTER] > len(LONG_SECRET)
            assert end.ledger.totals[Kind.RELAYED] > len(LONG_SECRET)

        # Closing the stream frees it at the relay and at the far end.
        stream.close()
        await asyncio.sleep(1.0)
        assert not peers.hub.relay._forwarded
        assert not peers.dee.server._open


@in_virtual_time
async def test_a_stream_outlasts_a_long_silence_and_ends_with_its_peer() -> None:
    async with start_network() as peers:
        stream = await peers.bo.open_echo_stream(DEE)

        await asyncio.sleep(10 * SEND_LIMIT_S)
        assert await is_echoed(stream, b"still here")

        peers.network.kill(DEE.peer_id)
        with pytest.raises(StreamLostError):
            await stream.receive(wire.CharterIs, MAX_FRAME_BYTES)


@pytest.mark.parametrize("patience_s", [0.02, 0.05, 0.1, 0.2])
@in_virtual_time
async def test_a_caller_that_gives_up_leaves_no_stream_behind(patience_s: float) -> None:
    async with start_network() as peers:
        with suppress(TimeoutError):
            stream = await asyncio.wait_for(peers.bo.relayed.open(DEE.peer_id), patience_s)
            stream.close()
        await asyncio.sleep(2.0)

        assert not peers.hub.relay._forwarded
        assert not peers.dee.server._open


@in_virtual_time
async def test_relay_refuses_at_once_to_forward_to_an_unconnected_peer() -> None:
    async with start_network() as peers, asyncio.timeout(2.0):
        peers.hub.direct.connected_peers = ()

        with pytest.raises(StreamLostError, match="not connected to this relay"):
            await peers.bo.relayed.open_bulk(DEE.peer_id)

        assert not peers.dee.ledger.totals


@in_virtual_time
async def test_a_plain_bootstrap_node_forwards_nothing_and_the_remedy_is_named() -> None:
    async with start_network(is_hub_plain=True) as peers:
        with pytest.raises(StreamLostError, match=r"forwards nothing.*auxiliary peer on port 443"):
            await peers.bo.relayed.open(DEE.peer_id)


@pytest.mark.parametrize("limit_name", ["MAX_FORWARDED", "MAX_FORWARDED_OF_A_PEER", "MAX_FORWARDED_TO_A_PEER"])
@in_virtual_time
async def test_forwarded_streams_are_bounded(limit_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, limit_name, 1)
    async with start_network() as peers:
        first_stream = await peers.bo.open_echo_stream(DEE)
        with pytest.raises(StreamLostError, match="too many streams"):
            await peers.bo.open_echo_stream(DEE)

        first_stream.close()
        await asyncio.sleep(1.0)
        assert await is_echoed(await peers.bo.open_echo_stream(DEE), b"allowed again")


@in_virtual_time
async def test_a_small_sum_is_forwarded_by_no_relay_abroad() -> None:
    """The data policy lets a sum leave the region only if three members have contributed to it."""
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=3)
    permit = gate.check_aggregate(members=2, recipient=DEE.peer_id, recipient_region="eu")
    assert isinstance(permit, Permit)
    small_sum = wire.ChunkResult(chunk=0, contributors=b"1", data=memoryview(b"x"))

    async with start_network(hubs_region="eu") as peers:
        stream = await peers.bo.open_echo_stream(DEE)
        await stream.send(small_sum, permit)

    async with start_network(hubs_region="asia") as peers:
        stream = await peers.bo.open_echo_stream(DEE)
        with pytest.raises(StreamLostError, match="outside region eu"):
            await stream.send(small_sum, permit)
        assert not peers.bo.ledger.totals[Kind.RESULT]


@in_virtual_time
async def test_relay_cannot_pose_as_the_caller() -> None:
    async with start_network() as peers:
        supposedly_from_cy = await peers.hub.direct_caller.open(DEE.peer_id, wire.ForwardFrom(CY.peer_id), limit_s=5.0)

        with pytest.raises((StreamLostError, ProtocolError)):
            await circuit.call(supposedly_from_cy, HUB, RUN.id, DEE.peer_id)

        assert not peers.dee.served_peers


@in_virtual_time
async def test_forwarded_stream_cannot_carry_another_forwarded_stream() -> None:
    async with start_network() as peers:
        stream = await peers.bo.transport.open(DEE.peer_id)

        await stream.send(peers.bo.hello)
        await stream.send(wire.ForwardFrom(BO.peer_id))

        with pytest.raises(StreamLostError):
            await stream.receive(wire.RelayData, MAX_FRAME_BYTES)
        assert peers.dee.server.refused == 1
        assert not peers.dee.served_peers


@in_virtual_time
async def test_forwarded_stream_cannot_arrange_hole_punching() -> None:
    async with start_network() as peers:
        request = wire.ForwardTo(DEE.peer_id, is_bulk=False)

        stream = await peers.bo.relayed._open_through([HUB.peer_id], request, punches=True)

        with pytest.raises(StreamLostError):
            await stream.receive(MAX_FRAME_BYTES)
        assert not peers.dee.served_peers
        assert not peers.dee.direct.punch_hosts
