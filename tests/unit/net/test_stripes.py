"""Spreading a lane, a direct connection for bulk data, over parallel TCP connections, which are called *stripes*.

One TCP connection is slow on a link that loses packets, unless it uses the BBR congestion control. An end that cannot
use BBR therefore asks for stripes. The fixture `lossy` makes loopback look like such a link.
"""

import os
import socket

import pytest

from swarm.clock import monotonic_s
from swarm.net.tcp import bbr, lanes, rates
from swarm.net.tcp import lane as lane_module
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.stripes import MAX_STRIPES
from swarm.net.transport import StreamLostError
from swarm.platform.sockets import congestion_control
from tests.async_tests import in_real_time
from tests.unit.net.lane_server import LOOPBACK, SERVER_ID, EchoServer, start_echo_server
from tests.unit.net.lossy_link import lossy  # noqa: F401

pytestmark = pytest.mark.usefixtures("lossy")

LARGEST_FRAME_BYTES = 300_000


async def echo_frames(server: EchoServer, lane: Lane) -> None:
    """Check that four frames of various sizes come back unchanged."""
    server.max_frame_bytes = LARGEST_FRAME_BYTES
    for size_bytes in (LARGEST_FRAME_BYTES, 1, 8193, 16_368):
        frame = os.urandom(size_bytes)
        await lane.send(frame)
        assert await lane.receive(LARGEST_FRAME_BYTES) == frame


async def echo_until_striped(server: EchoServer, lane: Lane, stripe_count: int = MAX_STRIPES) -> None:
    """Echo frames until the lane has this many stripes. If it never gets them, the test times out."""
    await echo_frames(server, lane)
    while len(lane._connection.stripes.open) != stripe_count:
        await echo_frames(server, lane)


async def is_stripe_accepted(server: EchoServer, handshake: bytes) -> bool:
    reader, writer = await server.connect_raw()
    writer.write(handshake)
    answer = await reader.read(1)
    writer.close()
    assert answer in (b"", b"\1")
    return answer == b"\1"


@pytest.mark.parametrize(
    "has_bbr_by_end", [[False, False], [False, True], [True, False]], ids=["neither", "second end", "first end"]
)
@in_real_time
async def test_either_end_gets_stripes_and_the_next_stream_keeps_them(
    has_bbr_by_end: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter(has_bbr_by_end)
    monkeypatch.setattr(lane_module, "select_bbr", lambda _: next(answers))
    async with start_echo_server() as server:
        first_lane = await server.dial()
        await echo_until_striped(server, first_lane)
        first_lane.close()
        await first_lane.done

        next_lane = server.client.reuse_idle(SERVER_ID)

        assert next_lane is not None
        await echo_until_striped(server, next_lane)
        assert next_lane._connection is first_lane._connection


@in_real_time
async def test_dialler_that_does_not_signal_striping_gets_whole_frames() -> None:
    async with start_echo_server() as server:
        # `dial_by` is given a single connection, and no way to open more.
        lane = await server.client.dial_by(server.connect_raw(), SERVER_ID, server.issue_ticket())

        await echo_frames(server, lane)

        assert lane._connection.stripes is None


@pytest.mark.parametrize("limit_name", ["_MAX_DIALLED_STRIPES", "_MAX_ACCEPTED_STRIPES"])
@in_real_time
async def test_lane_works_with_fewer_stripes_than_it_asked_for(
    limit_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 3
    monkeypatch.setattr(lanes, limit_name, limit)
    async with start_echo_server() as server:
        await echo_until_striped(server, await server.dial(), stripe_count=limit)

        (servers_stripes,) = server.lanes._stripes_by_nonce.values()
        assert len(servers_stripes.open) == limit


@in_real_time
async def test_a_stripe_needs_the_key_of_its_lane_and_a_free_number() -> None:
    """A stripe's handshake is its lane's nonce, and a proof that is computed from the key and the stripe's number."""
    async with start_echo_server() as server:
        await server.dial()
        (nonce,) = server.lanes._stripes_by_nonce
        proof_for = server.lanes._stripes_by_nonce[nonce].proof

        assert not await is_stripe_accepted(server, nonce + b"\1" * 16), "this proof is made up"
        assert not await is_stripe_accepted(server, nonce + proof_for(0)), "numbers begin at 1"
        assert not await is_stripe_accepted(server, nonce + proof_for(MAX_STRIPES + 1))
        assert await is_stripe_accepted(server, nonce + proof_for(1))
        assert not await is_stripe_accepted(server, nonce + proof_for(1)), "this number is now taken"


@in_real_time
async def test_stripes_share_the_rate_limit_and_a_lost_one_ends_the_stream() -> None:
    async with start_echo_server() as server:
        lane = await server.dial()
        await echo_until_striped(server, lane)

        # At two frames a second, the largest frame takes about half a second.
        lane.limit_rate(2 * LARGEST_FRAME_BYTES)
        began_s = monotonic_s()
        await echo_until_striped(server, lane)
        assert monotonic_s() - began_s > 0.45

        any_stripe = lane._connection.stripes.open[5]
        any_stripe.writer.close()
        with pytest.raises(StreamLostError):
            await echo_until_striped(server, lane)


def test_loopback_needs_no_stripes() -> None:
    with socket.create_server((LOOPBACK, 0)) as server, socket.create_connection(server.getsockname()) as client:
        assert not rates.is_loss_limited(client)


def test_selecting_bbr_reports_whether_the_kernel_has_allowed_it() -> None:
    with socket.create_server((LOOPBACK, 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")

        has_bbr = bbr.select_bbr(client)

        assert has_bbr == (congestion_control(client) == b"bbr")
