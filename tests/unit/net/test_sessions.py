"""Tests the handshake, the streams and the limits of sessions, on real sockets and without a libp2p daemon."""

import asyncio
import os
from contextlib import suppress

import msgspec
import pytest
from multiaddr import Multiaddr

from swarm.errors import NetworkError, ProtocolError
from swarm.identity.key import Identity
from swarm.net import dial_out, handshake_rate, wire
from swarm.net.base_transport import RUN_PROTOCOL
from swarm.net.session import handshake, multiplexer, table
from swarm.net.session.multiplexer import HEADER, MAX_STREAMS
from swarm.net.session.stream import INITIAL_WINDOW_BYTES, MAX_PAYLOAD_BYTES, Packet
from swarm.net.slots import Priority, Slots
from swarm.net.tcp import lanes, port
from swarm.net.tcp.lane import GONE, Lane
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.entry import enter
from swarm.node.discovery.reachability import ReachabilityCheck
from swarm.versioning import serialization
from tests.async_tests import in_real_time
from tests.unit.net.session_server import (
    LOOPBACK,
    MAX_FRAME_BYTES,
    echo,
    is_echoed,
    start_session_server,
    wait_until,
    wait_until_closed,
)


async def never_read(stream: Stream) -> None:
    await asyncio.Event().wait()


@in_real_time
async def test_both_ends_open_streams_with_frames_of_any_size() -> None:
    async with start_session_server() as server:
        peer = await server.connect_peer()
        await peer.serve(echo)
        frames = [os.urandom(size) for size in (0, 1, MAX_PAYLOAD_BYTES, INITIAL_WINDOW_BYTES, 3_000_000)]

        outgoing = [is_echoed(await peer.open(server.peer_id), frame) for frame in frames]
        incoming = [is_echoed(await server.transport.open(peer.peer_id), frame) for frame in frames]

        assert all(await asyncio.gather(*outgoing, *incoming))
        assert peer.reads(server.peer_id) == server.transport.reads(peer.peer_id) == serialization.CURRENT_RELEASE
        assert peer.carried_bytes == pytest.approx(4 * sum(map(len, frames)), rel=0.01)


@in_real_time
async def test_what_was_sent_arrives_although_the_sender_stops_at_once() -> None:
    received = asyncio.Queue[tuple[str, int]]()

    async def receive(stream: Stream) -> None:
        received.put_nowait((stream.find_host(), len(await stream.receive(MAX_FRAME_BYTES))))

    async with start_session_server() as server:
        await server.transport.serve(receive)
        peer = await server.connect_peer()
        stream = await peer.open(server.peer_id)

        await stream.send(bytes(1000))
        stream.close()
        await peer.close()

        assert await received.get() == (LOOPBACK, 1000)


@in_real_time
async def test_an_unread_stream_holds_up_only_its_own_sender() -> None:
    async with start_session_server() as server:
        server.sessions.handlers["unread"] = never_read
        peer = await server.connect_peer()
        unread = await peer.open_protocol(server.peer_id, "unread")
        sending = asyncio.create_task(unread.send(bytes(2 * INITIAL_WINDOW_BYTES)))

        assert await is_echoed(await peer.open(server.peer_id), bytes(4 * INITIAL_WINDOW_BYTES))
        assert not sending.done()
        unread.close()
        with pytest.raises(StreamLostError):
            await sending
        await wait_until(lambda: not peer.sessions.get(server.peer_id).has_streams)


@in_real_time
async def test_a_frame_beyond_the_limit_is_refused() -> None:
    async with start_session_server() as server:
        stream = await (await server.connect_peer()).open(server.peer_id)
        await stream.send(bytes(101))

        with pytest.raises(ProtocolError, match="at most 100"):
            await stream.receive(100)


@pytest.mark.parametrize(
    ("host", "dialled"), [("::1", "/ip6/::1"), (LOOPBACK, "/dns4/localhost"), (LOOPBACK, "/dns/localhost")]
)
@in_real_time
async def test_sessions_and_lanes_reach_names_and_ipv6(host: str, dialled: str) -> None:
    async with start_session_server(host) as server:
        peer = server.make_peer()
        await peer.connect([Multiaddr(f"{dialled}/tcp/{server.port.number}/p2p/{server.peer_id}")])

        lane = await peer.open_bulk(server.peer_id)

        assert isinstance(lane, Lane)
        assert await is_echoed(lane)


@in_real_time
async def test_an_expired_ticket_is_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_session_server() as server:
        peer = await server.connect_peer()
        busy_lane = await peer.open_bulk(server.peer_id)
        later_s = lanes.monotonic_s() + lanes.TICKET_LIFETIME_S + 1
        monkeypatch.setattr(lanes, "monotonic_s", lambda: later_s)

        new_lane = await peer.open_bulk(server.peer_id)

        assert isinstance(new_lane, Lane)
        assert await is_echoed(new_lane)
        assert await is_echoed(busy_lane)


@in_real_time
async def test_a_peer_without_a_port_is_undialable_even_before_anybody_answers() -> None:
    async with start_session_server() as server:
        check = ReachabilityCheck(await server.connect_peer(), lambda event: None)

        assert not (await check.ask([])).is_dialable
        reach = await check.ask([server.peer_id])
        assert (reach.is_dialable, reach.addresses, reach.relays) == (False, (), (server.peer_id,))


@in_real_time
async def test_a_silent_session_is_dropped_and_an_idle_one_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiplexer, "_HEARTBEAT_S", 0.03)
    async with start_session_server() as server:
        idle_peer = await server.connect_peer()
        silent, _ = await server.finish_handshake()

        await wait_until_closed(silent)

        assert list(await server.transport.connected()) == [idle_peer.peer_id]


@in_real_time
async def test_a_peer_closes_sessions_beyond_its_limit_and_dials_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial_out, "_MAX_SESSIONS", 1)
    async with start_session_server() as first, start_session_server() as second:
        peer = await first.connect_peer()
        await peer.connect([second.address])

        assert list(await peer.connected()) == [second.peer_id]
        assert peer.reads(first.peer_id) == serialization.CURRENT_RELEASE
        assert await is_echoed(await peer.open(first.peer_id))


@in_real_time
async def test_another_node_at_the_address_is_refused() -> None:
    async with start_session_server() as server:
        address = Multiaddr(f"/ip4/{LOOPBACK}/tcp/{server.port.number}/p2p/{Identity.generate().peer_id}")

        with pytest.raises(StreamLostError, match="another peer answers"):
            await server.make_peer().connect([address])
        assert not server.sessions.live()


@pytest.mark.parametrize("fault", ["replayed", "reflected", "other listener", "other author", "other domain"])
@in_real_time
async def test_a_false_proof_is_refused(fault: str) -> None:
    async with start_session_server() as server:
        ada, bo = Identity.generate(), Identity.generate()
        earlier = await server.begin_handshake()
        listener = await server.begin_handshake()
        valid = wire.SessionProof(listener.proof.other_key, listener.proof.own_key, server.peer_id, ())
        replace = msgspec.structs.replace
        false_proofs = {
            "replayed": wire.seal(ada, replace(valid, other_key=earlier.proof.own_key)),
            "reflected": wire.seal(server.identity, listener.proof),
            "other listener": wire.seal(ada, replace(valid, listener=ada.peer_id)),
            "other author": replace(wire.seal(ada, valid), author=bo.peer_id),
            "other domain": replace(wire.seal(ada, valid), signature=ada.sign("RelayKey", wire.encode(valid))),
        }

        await listener.connection.send(wire.encode_sealed(false_proofs[fault]))

        with pytest.raises(ConnectionError):
            await listener.connection.receive(MAX_FRAME_BYTES)


@pytest.mark.parametrize("fault", ["beyond credit", "too many streams", "number in use", "long packet"])
@in_real_time
async def test_breaking_a_limit_ends_the_session(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiplexer, "_HEARTBEAT_S", 1000.0)  # Silence must not be what ends it.
    async with start_session_server() as server:
        await server.transport.serve(never_read)
        connection, first = await server.finish_handshake()
        numbers = range(first, 2 * MAX_STREAMS + 2, 2)
        openings = [HEADER.pack(Packet.OPEN, number) + RUN_PROTOCOL.encode() for number in numbers]
        data = HEADER.pack(Packet.DATA, first) + bytes(MAX_PAYLOAD_BYTES)
        packets = {
            "beyond credit": [openings[0], *[data] * (INITIAL_WINDOW_BYTES // MAX_PAYLOAD_BYTES + 1)],
            "too many streams": openings,
            "number in use": [openings[0], openings[0]],
            "long packet": [openings[0], data + b"x"],
        }

        with suppress(*GONE):
            for packet in packets[fault]:
                await connection.send(packet)
        await wait_until_closed(connection)

        assert not server.sessions.live()


@in_real_time
async def test_a_flood_of_half_finished_handshakes_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_PENDING_HANDSHAKES_OF_A_HOST", 8)
    monkeypatch.setattr(port, "MAX_CONNECTIONS", 8)
    monkeypatch.setattr(lanes, "_MAX_PENDING_HANDSHAKES", 8)
    greeting = handshake.GREETING
    beginnings = [b"", greeting[:7], greeting, greeting + os.urandom(9), greeting + os.urandom(32), bytes(25)]
    async with start_session_server() as server:
        earlier_stream = await (await server.connect_peer()).open(server.peer_id)

        for beginning in 20 * beginnings:
            _, writer = await server.connect_raw()
            writer.write(beginning)

        assert await is_echoed(earlier_stream)
        assert len(server.sessions._pending) == 8
        newcomers_lane = await (await server.connect_peer()).open_bulk(server.peer_id)
        assert isinstance(newcomers_lane, Lane)
        assert await is_echoed(newcomers_lane)


@in_real_time
async def test_an_unfinished_handshake_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "_HANDSHAKE_LIMIT_S", 0.05)
    async with start_session_server() as server:
        reader, writer = await server.connect_raw()
        writer.write(handshake.GREETING)

        assert await reader.read() == handshake.GREETING
        assert len(server.sessions._pending) == 0


@in_real_time
async def test_strangers_evict_neither_the_session_nor_the_ticket_of_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(lanes, "_MAX_TICKETS", 2)
    async with start_session_server() as server:
        member = await server.connect_peer()
        server.transport.priorities.note_admitted(member.peer_id, Priority.MEMBER)
        ticket = await member._ask_ticket(server.peer_id)

        for _ in range(5):
            stranger = await server.connect_peer()
            await stranger._ask_ticket(server.peer_id)

        assert set(await server.transport.connected()) == {member.peer_id, stranger.peer_id}
        assert await is_echoed(await member.lanes.dial(server.peer_id, ticket))

        server.transport.priorities.note_admitted(stranger.peer_id, Priority.VOLUNTEER)
        with pytest.raises(StreamLostError, match="too many connections: try again later"):
            await server.connect_peer()


@in_real_time
async def test_a_members_spare_tickets_leave_room_for_a_newcomer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes, "_MAX_TICKETS", 2)
    async with start_session_server() as server:
        member = await server.connect_peer()
        server.transport.priorities.note_admitted(member.peer_id, Priority.MEMBER)
        for _ in range(3):
            server.transport.lanes.ticket_for(member.peer_id, ())

        newcomer = await server.connect_peer()

        assert isinstance(await newcomer.open_bulk(server.peer_id), Lane)


@in_real_time
async def test_a_burst_of_requests_gets_one_ticket() -> None:
    async with start_session_server() as server:
        peer = await server.connect_peer()

        tickets = await asyncio.gather(*(peer._ask_ticket(server.peer_id) for _ in range(20)))

        assert len(set(tickets)) == 1


@in_real_time
async def test_bulk_data_uses_the_session_when_sockets_run_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial_out, "_MAX_LANE_SOCKETS", 2)
    async with start_session_server() as server:
        peer = await server.connect_peer()

        streams = await asyncio.gather(*(peer.open_bulk(server.peer_id) for _ in range(4)))

        assert [isinstance(stream, Lane) for stream in streams] == [True, True, False, False]
        assert all(await asyncio.gather(*map(is_echoed, streams)))


def test_the_busiest_site_loses_its_oldest_slot() -> None:
    slots = Slots[str](max_total=3, max_per_site=2)
    slots.take("quiet", "192.0.2.1")
    slots.take("first", "2001:db8::1")
    slots.take("second", "2001:db8::2")

    assert slots.take("third", "2001:db8::3") == "first"
    assert slots.take("newcomer", "192.0.2.2") == "second"


def test_volunteers_of_a_few_hosts_keep_no_newcomer_out() -> None:
    def priority_of(holder: str) -> Priority:
        return Priority[holder.split()[0].upper()]

    slots = Slots[str](max_total=256, max_per_site=64, priority_of=priority_of)
    slots.take("member beside the flood", "192.0.2.0")
    slots.take("volunteer at home", "198.51.100.1")
    for number in range(254):
        slots.take(f"volunteer {number}", f"192.0.2.{number % 8}")

    assert slots.take("stranger who is new", "198.51.100.2") == "volunteer 0"


def test_each_site_has_its_own_rate_of_handshakes() -> None:
    rate = handshake_rate.HandshakeRate()
    burst = [rate.allows(f"2001:db8::{number:x}", now_s=0.0) for number in range(1000)]
    assert sum(burst) == handshake_rate.BURST
    assert rate.allows("192.0.2.1", now_s=0.0)

    # Refused attempts do not count, so a host that keeps trying still gets its rate.
    later = [rate.allows("2001:db8::1", now_s=10 * handshake_rate.INTERVAL_S) for _ in range(1000)]
    assert sum(later) == 10


@in_real_time
async def test_a_host_beyond_its_rate_is_refused_and_keeps_its_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake_rate, "BURST", 1)
    monkeypatch.setattr(handshake_rate, "INTERVAL_S", 3600.0)
    async with start_session_server() as server:
        peer = await server.connect_peer()

        with pytest.raises(StreamLostError):
            await server.connect_peer()

        assert await is_echoed(await peer.open(server.peer_id))


@in_real_time
async def test_another_program_at_a_nodes_address_is_named_as_the_cause() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(100)
        writer.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
        writer.close()

    async with start_session_server() as server, await asyncio.start_server(answer, LOOPBACK, 0) as program:
        address = Multiaddr(f"/ip4/{LOOPBACK}/tcp/{program.sockets[0].getsockname()[1]}/p2p/{server.peer_id}")
        peer = server.make_peer()

        with pytest.raises(NetworkError, match="is it running"):
            await enter(peer, [address], {})
        with pytest.raises(StreamLostError, match="another program answers"):
            await peer.open(server.peer_id)
