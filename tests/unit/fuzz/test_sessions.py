"""Whatever a stranger sends at any stage of a session, the node raises no unhandled error and serves the next peer."""

import asyncio
from contextlib import suppress

from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.base_transport import DIAL_BACK_PROTOCOL, TICKET_PROTOCOL
from swarm.net.session.handshake import GREETING
from swarm.net.session.multiplexer import HEADER
from swarm.net.session.stream import Packet
from swarm.net.tcp.lane import GONE
from tests.async_tests import in_real_time
from tests.long import example_count
from tests.unit.fuzz.frame_strategies import instances_of
from tests.unit.net.session_server import start_session_server, wait_until, wait_until_closed

payloads = st.one_of(
    st.binary(max_size=12),
    st.binary(min_size=8, max_size=8),
    st.binary(max_size=20).map(lambda frame: len(frame).to_bytes(4, "little") + frame),
    st.just(TICKET_PROTOCOL.encode()),
)
signed_proofs = instances_of(wire.SessionProof).map(
    lambda proof: wire.encode_sealed(wire.seal(Identity.from_seed(bytes(32)), proof))
)
packets = st.tuples(st.sampled_from([*Packet, 0]), st.sampled_from([0, 2, 4, 1, 2**63]), payloads)


@settings(max_examples=example_count(100), deadline=None)
@given(key=st.just(bytes(32)) | st.binary(min_size=32, max_size=32) | st.binary(), rest=st.binary(max_size=100))
@in_real_time
async def test_bytes_after_the_greeting_start_no_session(key: bytes, rest: bytes) -> None:
    async with start_session_server() as server:
        reader, writer = await server.connect_raw()

        writer.write(GREETING + key + rest)
        writer.write_eof()
        with suppress(ConnectionError):
            await reader.read()

        assert not server.sessions.live()
        assert await server.serves_a_newcomer()


@settings(max_examples=example_count(100), deadline=None)
@given(proof=instances_of(wire.Sealed).map(wire.encode_sealed) | signed_proofs | st.binary(max_size=200))
@in_real_time
async def test_a_made_up_proof_starts_no_session(proof: bytes) -> None:
    async with start_session_server() as server:
        listener = await server.begin_handshake()

        await listener.connection.send(proof)
        await wait_until_closed(listener.connection)

        assert server.sessions.carried_bytes == 0
        assert await server.serves_a_newcomer()


@settings(max_examples=example_count(200), deadline=None)
@given(sent=st.lists(packets, max_size=12))
@in_real_time
async def test_any_packets_leave_nothing_behind(sent: list[tuple[int, int, bytes]]) -> None:
    async with start_session_server() as server:
        connection, first = await server.finish_handshake()

        with suppress(*GONE):
            await connection.send(HEADER.pack(Packet.OPEN, first) + DIAL_BACK_PROTOCOL.encode())
            for kind, number, payload in sent:
                await connection.send(HEADER.pack(kind, first + number) + payload)
                await asyncio.sleep(0)
            await connection.send(b"")  # A packet without a header ends the session, if nothing else has.
        await wait_until(lambda: not server.sessions._tasks)

        assert len(server.sessions._accepted) == 0
        assert await server.serves_a_newcomer()
