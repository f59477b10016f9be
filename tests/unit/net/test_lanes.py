"""Lanes over loopback: whom they admit, what happens to damaged or replayed bytes, and how connections are reused.

A *lane* is a direct, encrypted TCP connection for bulk data, which carries one stream after another. To dial one, a
peer needs a *ticket* from the listener, which holds an id, a secret and the listener's addresses.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress

import msgspec
import pytest
from msgspec.structs import replace

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tcp import lanes as lanes_module
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.lanes import ID_BYTES, KEY_BYTES, MAX_TICKET_BYTES, TICKET_LIFETIME_S, Lanes
from swarm.net.transport import StreamLostError
from tests.async_tests import in_real_time
from tests.long import LONG
from tests.unit.net.lane_server import CLIENT_ID, LOOPBACK, SERVER_ID, EchoServer, send_and_receive, start_echo_server

NOT_AUTHENTIC = "a frame on a lane that its peer did not seal"
READ_BYTES = 65_536


class Interceptor:
    """A TCP proxy between client and server, which records the client's bytes and may change them."""

    def __init__(self, server: EchoServer) -> None:
        self.client_bytes = bytearray()
        self.tamper: Callable[[bytearray], None] = lambda data: None
        """Changes the client's bytes in place before they are passed on."""
        self._server = server
        self._listener: asyncio.Server | None = None
        self._writers: list[asyncio.StreamWriter] = []

    async def dial(self) -> Lane:
        """Open a lane to the server that passes through this proxy."""
        self._listener = await asyncio.start_server(self._forward_to_server, LOOPBACK, 0)
        proxy_address = self._listener.sockets[0].getsockname()
        return await self._server.dial(replace(self._server.issue_ticket(), addresses=(proxy_address,)))

    def close(self) -> None:
        assert self._listener is not None
        self._listener.close()
        for writer in self._writers:
            writer.close()

    async def _forward_to_server(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await self._server.connect_raw()
        self._writers += [to_client, to_server]
        answering = asyncio.create_task(self._forward_to_client(from_server, to_client))

        with suppress(OSError):
            while data := bytearray(await from_client.read(READ_BYTES)):
                self.client_bytes += data
                self.tamper(data)
                to_server.write(data)
        to_server.close()
        await answering

    @staticmethod
    async def _forward_to_client(from_server: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await from_server.read(READ_BYTES):
                to_client.write(data)
        to_client.close()


async def time_echo(lane: Lane, size_bytes: int) -> float:
    """Return the seconds that a frame of this size takes to the server and back."""
    began_s = monotonic_s()
    await lane.send(os.urandom(size_bytes))
    assert len(await lane.receive(size_bytes)) == size_bytes
    return monotonic_s() - began_s


async def leave_idle_connection(server: EchoServer, peer: PeerId) -> None:
    """Use and close a lane that the client believes to lead to `peer`, and wait until its connection is idle."""
    lane = await server.client.dial(peer, server.issue_ticket())
    assert await send_and_receive(lane, b"x") == b"x"
    lane.close()
    await lane.done
    while peer not in server.client._idle:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)


@in_real_time
async def test_ticket_identifies_the_peer_it_was_issued_to() -> None:
    async with start_echo_server() as server:
        lane = await server.dial()

        for frame in (b"x", os.urandom(9_999), b"last"):
            assert await send_and_receive(lane, frame) == frame
        assert lane.remote == SERVER_ID
        assert server.served_peers == [CLIENT_ID]


@in_real_time
async def test_a_limited_lane_sends_no_faster_than_its_limit() -> None:
    """The frame would take 0.6 s at the limit, but the kernel does not pace the first ten packets of 64 KiB."""
    frame_bytes = 2_400_000
    min_limited_s = 0.3
    async with start_echo_server() as server:
        server.max_frame_bytes = 3_000_000
        lane = await server.dial()

        lane.limit_rate(4_000_000)
        assert await time_echo(lane, frame_bytes) > min_limited_s

        lane.limit_rate(None)
        unlimited_times_s = [await time_echo(lane, frame_bytes) for _ in range(5)]
        assert min(unlimited_times_s) < min_limited_s


@in_real_time
async def test_tickets_are_unique_and_within_the_size_limit() -> None:
    async with start_echo_server() as server:
        tickets = [server.issue_ticket() for _ in range(3)]

    assert len({ticket.id for ticket in tickets}) == len(tickets)
    assert len({ticket.secret for ticket in tickets}) == len(tickets)
    assert all(len(ticket.secret) == KEY_BYTES for ticket in tickets)
    assert len(msgspec.msgpack.encode(tickets[0])) <= MAX_TICKET_BYTES


@in_real_time
async def test_ticket_with_a_wrong_id_is_refused_on_connecting() -> None:
    async with start_echo_server() as server:
        forged_ticket = replace(server.issue_ticket(), id=os.urandom(ID_BYTES))

        with pytest.raises((StreamLostError, ProtocolError)):
            await send_and_receive(await server.dial(forged_ticket), b"let me in")

        assert server.served_peers == []


@in_real_time
async def test_ticket_with_a_wrong_secret_authenticates_no_frame() -> None:
    async with start_echo_server() as server:
        forged_ticket = replace(server.issue_ticket(), secret=os.urandom(KEY_BYTES))

        with pytest.raises((StreamLostError, ProtocolError)):
            await send_and_receive(await server.dial(forged_ticket), b"let me in")

        assert server.refusals == [NOT_AUTHENTIC]


@in_real_time
async def test_an_expired_ticket_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_echo_server() as server:
        old_ticket = server.issue_ticket()
        after_expiry_s = monotonic_s() + TICKET_LIFETIME_S + 1
        monkeypatch.setattr(lanes_module, "monotonic_s", lambda: after_expiry_s)

        with pytest.raises(StreamLostError, match="cannot be dialled"):
            await server.dial(old_ticket)

        # A new ticket works, and issuing it removes the expired one.
        await server.dial(server.issue_ticket())
        assert len(server.lanes._issued) == 1


@in_real_time
async def test_number_of_kept_tickets_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    max_tickets = 4
    monkeypatch.setattr(lanes_module, "_MAX_TICKETS", max_tickets)
    async with start_echo_server() as server:
        tickets = [server.issue_ticket() for _ in range(9)]

        assert len(server.lanes._issued) == max_tickets
        await server.dial(tickets[-1])
        with pytest.raises(StreamLostError):
            await Lanes().dial(SERVER_ID, tickets[0])


@pytest.mark.parametrize("position", [0, 6, -1], ids=["length", "body", "authentication tag"])
@in_real_time
async def test_a_tampered_frame_is_refused(position: int) -> None:
    def flip_a_bit(data: bytearray) -> None:
        data[position] ^= 1

    async with start_echo_server() as server:
        interceptor = Interceptor(server)
        lane = await interceptor.dial()
        assert await send_and_receive(lane, b"before") == b"before"

        # A second frame follows, because the server would wait for another byte if the length has grown.
        interceptor.tamper = flip_a_bit
        await lane.send(b"changed on the way")
        with suppress(StreamLostError):
            await lane.send(b"and what comes after it")

        # If both frames travelled together, the changed bit may be in the second one.
        with pytest.raises((StreamLostError, ProtocolError)):
            await lane.receive(10_000)
            await lane.receive(10_000)
        lane.close()
        interceptor.close()
        assert server.refusals == [NOT_AUTHENTIC]


@in_real_time
async def test_replayed_connection_is_refused() -> None:
    """The server sends a new nonce on each connection, so the keys of the recorded one no longer fit."""
    async with start_echo_server() as server:
        interceptor = Interceptor(server)
        lane = await interceptor.dial()
        assert await send_and_receive(lane, b"pay once") == b"pay once"

        reader, writer = await server.connect_raw()
        writer.write(interceptor.client_bytes)

        nonce = await reader.readexactly(ID_BYTES)
        assert await reader.read() in (b"", nonce), "the server closes the connection without an echo"
        writer.close()
        interceptor.close()
        assert server.refusals == [NOT_AUTHENTIC]


@in_real_time
async def test_repeated_frame_is_refused() -> None:
    """Each frame is encrypted with its number, so its bytes are valid only once on a connection."""
    async with start_echo_server() as server:
        interceptor = Interceptor(server)
        lane = await interceptor.dial()
        interceptor.tamper = lambda data: data.extend(data)

        assert await send_and_receive(lane, b"once") == b"once"

        with pytest.raises(StreamLostError):
            await lane.receive(100)
        lane.close()
        interceptor.close()
        assert server.refusals == [NOT_AUTHENTIC]


@in_real_time
async def test_a_frame_that_is_too_long_is_refused_before_it_is_read() -> None:
    async with start_echo_server() as server:
        lane = await server.dial()
        server.max_frame_bytes = 100

        with pytest.raises((StreamLostError, ProtocolError)):
            await send_and_receive(lane, bytes(101))

        assert server.refusals == ["a frame of 101 bytes where at most 100 are allowed"]


@LONG
@in_real_time
async def test_a_flood_of_unfinished_handshakes_is_bounded_and_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes_module, "_MAX_PENDING_HANDSHAKES", 8)
    monkeypatch.setattr(lanes_module, "_HANDSHAKE_LIMIT_S", 0.3)
    async with start_echo_server() as server:
        ticket = server.issue_ticket()

        # Half of the connections stay silent, and the others send only the beginning of the ticket's id.
        flood = [await server.connect_raw() for _ in range(30)]
        for number, (_, writer) in enumerate(flood):
            if number % 2 == 1:
                writer.write(ticket.id[: number % ID_BYTES])

        outcomes = await asyncio.gather(*(reader.read() for reader, _ in flood), return_exceptions=True)
        assert all(outcome == b"" or isinstance(outcome, ConnectionResetError) for outcome in outcomes)
        assert len(server.lanes._pending_handshakes) == 0
        assert await send_and_receive(await server.dial(ticket), b"still here") == b"still here"
        for _, writer in flood:
            writer.close()


@in_real_time
async def test_connection_that_sends_garbage_is_closed() -> None:
    async with start_echo_server() as server:
        server.issue_ticket()

        for garbage in (os.urandom(2 * ID_BYTES), b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 3):
            reader, writer = await server.connect_raw()
            writer.write(garbage)
            with suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()

        assert server.served_peers == []


@in_real_time
async def test_where_nothing_listens_dialling_fails_at_once() -> None:
    """This lets `LibP2PTransport.open_bulk` fall back to libp2p."""
    async with start_echo_server() as server:
        ticket = server.issue_ticket()
        await server.port.close()

        with pytest.raises(StreamLostError, match="cannot be dialled directly"):
            await server.dial(ticket)
        with pytest.raises(StreamLostError, match="cannot be dialled directly"):
            await server.dial(replace(ticket, addresses=()))


@in_real_time
async def test_the_next_stream_goes_over_the_same_connection() -> None:
    stream_count = 5
    client_addresses = set()
    async with start_echo_server() as server:
        ticket = server.issue_ticket()

        for number in range(stream_count):
            lane = await server.dial(ticket)
            frame = b"stream %d" % number
            assert await send_and_receive(lane, frame) == frame
            client_addresses.add(lane._connection.socket.getsockname())
            lane.close()
            await lane.done
            await asyncio.sleep(0)

        assert len(client_addresses) == 1
        assert server.served_peers == [CLIENT_ID] * stream_count


@in_real_time
async def test_what_was_left_unread_of_one_stream_is_not_in_the_next() -> None:
    async with start_echo_server() as server:
        ticket = server.issue_ticket()
        first_lane = await server.dial(ticket)
        for number in range(20):
            await first_lane.send(b"unread %d" % number)
        first_lane.close()
        await first_lane.done

        second_lane = await server.dial(ticket)

        assert await send_and_receive(second_lane, b"mine") == b"mine"
        with pytest.raises(StreamLostError):
            await first_lane.send(b"from a stream that was closed")


@pytest.mark.parametrize("is_reader_cancelled", [False, True])
@in_real_time
async def test_stream_closed_during_a_read_does_not_disturb_the_next_one(is_reader_cancelled: bool) -> None:
    async with start_echo_server() as server:
        lane = await server.dial()
        assert await send_and_receive(lane, b"one") == b"one"
        reading = asyncio.create_task(lane.receive(10))
        await asyncio.sleep(0)

        # A cancelled reader releases the connection only at the loop's next turn, which is after the close.
        if is_reader_cancelled:
            reading.cancel()
        lane.close()

        with pytest.raises(asyncio.CancelledError if is_reader_cancelled else StreamLostError):
            await reading
        await lane.done
        assert await send_and_receive(await server.dial(), b"two") == b"two"


@in_real_time
async def test_idle_connections_to_peers_that_never_come_again_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each peer that has left for good would cost a file descriptor for ever."""
    async with start_echo_server() as server:
        await leave_idle_connection(server, PeerId("first"))
        assert list(server.client._idle) == ["first"]
        await leave_idle_connection(server, PeerId("second"))
        assert set(server.client._idle) == {"first", "second"}

        monkeypatch.setattr(lanes_module, "monotonic_s", lambda: monotonic_s() + 2 * lanes_module._IDLE_LIMIT_S)
        await leave_idle_connection(server, PeerId("third"))

        assert list(server.client._idle) == ["third"]
