"""Streams of a peer behind a proxy, in memory: a relay forwards them, within limits and borders, and reads nothing."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import SEND_LIMIT_S, AuditedStream
from swarm.net.nat import circuit, relay
from swarm.net.nat.relay import Relay
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Kind, Permit
from tests.unit.net.relay_network import BO, CY, ENTRIES, HUB, MALLORY, PLENTY, RUN, SECRET, Fleet, Node, entry, run

DEE = MALLORY


@asynccontextmanager
async def campus(hub_region: str = "eu", hubs_relay: Relay | None = None) -> AsyncGenerator[tuple[Fleet, Node]]:
    """A network in which Bo's proxy lets it reach only the hub, while all others can dial Dee."""
    async with Fleet(hubs_relay) as fleet:
        dee = Node(fleet.network, DEE, dialable=True, relay=None)
        await dee.transport.serve(dee.server.handle)
        entries = ENTRIES | {DEE.peer_id: entry(DEE, dialable=True)}
        entries[HUB.peer_id] = msgspec.structs.replace(ENTRIES[HUB.peer_id], region=hub_region)
        if hubs_relay is not None:
            del entries[HUB.peer_id]
        for node in (fleet.hub, fleet.bo, dee):
            node.relayed.announced = lambda: entries
        below = fleet.bo.below
        below.proxy, below.forwarders, below.unknown = "proxy.example:3128", [HUB.peer_id], {DEE.peer_id}
        fleet.hub.below.connected = [DEE.peer_id]
        yield fleet, dee


async def echoes(stream: AuditedStream, words: bytes) -> bool:
    await stream.send(wire.CharterIs(words))
    return (await stream.receive(wire.CharterIs, PLENTY)).charter == words


def test_frames_arrive_unread_and_are_in_every_ledger() -> None:
    async def scenario() -> None:
        async with campus() as (fleet, dee):
            passed: list[bytes] = []
            fleet.network.on_frame = lambda source, target, data: passed.append(data)
            stream = await fleet.bo.hello(DEE.peer_id)
            assert await echoes(stream, SECRET)
            assert dee.served == [BO.peer_id]
            assert passed
            assert not any(SECRET[:30] in data for data in passed)
            assert fleet.hub.ledger.totals[Kind.RELAYED] > 2 * len(SECRET)
            for end in (fleet.bo, dee):
                assert end.ledger.totals[Kind.CHARTER] > len(SECRET) < end.ledger.totals[Kind.RELAYED]
            stream.close()
            await asyncio.sleep(1.0)
            assert not fleet.hub.relay._forwarded
            assert not dee.server._open

    run(scenario)


def test_a_stream_outlasts_a_long_silence_and_ends_with_its_peer() -> None:
    async def scenario() -> None:
        async with campus() as (fleet, _):
            stream = await fleet.bo.hello(DEE.peer_id)
            await asyncio.sleep(10 * SEND_LIMIT_S)
            assert await echoes(stream, b"still here")
            fleet.network.kill(DEE.peer_id)
            with pytest.raises(StreamLostError):
                await stream.receive(wire.CharterIs, PLENTY)

    run(scenario)


@pytest.mark.parametrize("patience_s", [0.02, 0.05, 0.1, 0.2])
def test_a_caller_that_gives_up_leaves_no_stream_behind(patience_s: float) -> None:
    async def scenario() -> None:
        async with campus() as (fleet, dee):
            with suppress(TimeoutError):
                (await asyncio.wait_for(fleet.bo.relayed.open(DEE.peer_id), patience_s)).close()
            await asyncio.sleep(2.0)
            assert not fleet.hub.relay._forwarded
            assert not dee.server._open

    run(scenario)


def test_relay_refuses_at_once_to_forward_to_an_unconnected_peer() -> None:
    async def scenario() -> None:
        async with campus() as (fleet, dee), asyncio.timeout(2.0):
            fleet.hub.below.connected = ()
            with pytest.raises(StreamLostError, match="not connected to this relay"):
                await fleet.bo.relayed.open_bulk(DEE.peer_id)
            assert not dee.ledger.totals

    run(scenario)


def test_a_plain_bootstrap_node_forwards_nothing_and_the_remedy_is_named() -> None:
    async def scenario() -> None:
        async with campus(hubs_relay=Relay()) as (fleet, _):
            with pytest.raises(StreamLostError, match=r"forwards nothing.*auxiliary peer on port 443"):
                await fleet.bo.relayed.open(DEE.peer_id)

    run(scenario)


@pytest.mark.parametrize("limit", ["MAX_FORWARDED", "MAX_FORWARDED_OF_A_PEER", "MAX_FORWARDED_TO_A_PEER"])
def test_forwarded_streams_are_bounded(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with campus() as (fleet, _):
            first = await fleet.bo.hello(DEE.peer_id)
            with pytest.raises(StreamLostError, match="too many streams"):
                await fleet.bo.hello(DEE.peer_id)
            first.close()
            await asyncio.sleep(1.0)
            assert await echoes(await fleet.bo.hello(DEE.peer_id), b"room again")

    monkeypatch.setattr(relay, limit, 1)
    run(scenario)


def test_a_small_sum_is_forwarded_by_no_relay_abroad() -> None:
    async def scenario() -> None:
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=3)
        permit = gate.check_aggregate(members=2, recipient=DEE.peer_id, recipient_region="eu")
        assert isinstance(permit, Permit)
        result = wire.ChunkResult(0, b"1", memoryview(b"x"))
        async with campus("eu") as (fleet, _):
            await (await fleet.bo.hello(DEE.peer_id)).send(result, permit)
        async with campus("asia") as (fleet, _):
            with pytest.raises(StreamLostError, match="outside region eu"):
                await (await fleet.bo.hello(DEE.peer_id)).send(result, permit)
            assert not fleet.bo.ledger.totals[Kind.RESULT]

    run(scenario)


def test_forwarded_stream_allows_no_impersonation_second_relay_or_hole_punching() -> None:
    async def scenario() -> None:
        async with campus() as (fleet, dee):
            claimed = await fleet.hub.caller.open(DEE.peer_id, wire.ForwardFrom(CY.peer_id), 5.0)
            with pytest.raises((StreamLostError, ProtocolError)):
                await circuit.call(claimed, HUB, RUN.id, DEE.peer_id)

            nested = await fleet.bo.transport.open(DEE.peer_id)
            await nested.send(fleet.bo.caller._hello())
            await nested.send(wire.ForwardFrom(BO.peer_id))
            with pytest.raises(StreamLostError):
                await nested.receive(wire.RelayData, PLENTY)
            assert dee.server.refused == 1

            request = wire.ForwardTo(DEE.peer_id, is_bulk=False)
            punching = await fleet.bo.relayed._open_through([HUB.peer_id], request, punches=True)
            with pytest.raises(StreamLostError):
                await punching.receive(PLENTY)
            assert not dee.served
            assert not hasattr(dee.below, "arranged")

    run(scenario)
