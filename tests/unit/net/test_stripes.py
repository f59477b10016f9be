"""Striping a lane over several TCP connections, which is used on lossy links when an end cannot use BBR."""

import asyncio
import os
import socket
from typing import Any

import pytest

from swarm.clock import monotonic_s
from swarm.net.tcp import bbr, lane, lanes, rates, stripes
from swarm.net.tcp.lanes import Lanes
from swarm.net.transport import StreamLostError
from tests.unit.net.lane_server import HOST, THERE, Door, port_of, run
from tests.unit.net.lossy_link import lossy  # noqa: F401

FRAME_BYTES = 300_000
pytestmark = pytest.mark.usefixtures("lossy")


async def echoed(door: Door, stream: Any, count: int = stripes.MAX_STRIPES) -> Any:
    """Echo frames of various sizes until the lane has `count` stripes."""
    door.max_bytes = FRAME_BYTES
    while True:
        for frame in map(os.urandom, (FRAME_BYTES, 1, 8193, 16_368)):
            await stream.send(frame)
            assert await stream.receive(FRAME_BYTES) == frame
        if not count or len(stream._connection.stripes.open) == count:
            return stream


@pytest.mark.parametrize("have_bbr", [(False, False), (False, True), (True, False)])
def test_either_end_gets_stripes_and_the_next_stream_keeps_them(
    have_bbr: tuple[bool, bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter(have_bbr)
    monkeypatch.setattr(lane, "select_bbr", lambda _: next(answers))

    async def scenario(door: Door, outside: Lanes) -> None:
        first = await echoed(door, await outside.dial(THERE, door.ticket()))
        first.close()
        await first.done
        assert (await echoed(door, outside.reuse_idle(THERE)))._connection is first._connection

    run(scenario)


def test_dialler_that_does_not_signal_striping_gets_whole_frames() -> None:
    async def scenario(door: Door, outside: Lanes) -> None:
        ticket = door.ticket()
        stream = await outside.dial_by(asyncio.open_connection(HOST, port_of(ticket)), THERE, ticket)
        assert (await echoed(door, stream, 0))._connection.stripes is None

    run(scenario)


@pytest.mark.parametrize("limit", ["_MAX_DIALLED_STRIPES", "_MAX_ACCEPTED_STRIPES"])
def test_lane_works_with_fewer_stripes_than_it_asked_for(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes, limit, 3)

    async def scenario(door: Door, outside: Lanes) -> None:
        await echoed(door, await outside.dial(THERE, door.ticket()), 3)
        assert [len(each.open) for each in door.lanes._stripes_by_nonce.values()] == [3]

    run(scenario)


def test_a_stripe_needs_the_key_of_its_lane_and_a_free_number() -> None:
    async def scenario(door: Door, outside: Lanes) -> None:
        await outside.dial(THERE, ticket := door.ticket())
        ((nonce, known),) = door.lanes._stripes_by_nonce.items()
        answers = []
        for proof in (b"\1" * 16, *map(known.proof, (0, stripes.MAX_STRIPES + 1, 1, 1))):
            reader, writer = await asyncio.open_connection(HOST, port_of(ticket))
            writer.write(nonce + proof)
            answers.append(await reader.read(1))
            writer.close()
        assert answers == [b"", b"", b"", b"\1", b""]

    run(scenario)


def test_stripes_share_the_rate_limit_and_a_lost_one_ends_the_stream() -> None:
    async def scenario(door: Door, outside: Lanes) -> None:
        stream = await echoed(door, await outside.dial(THERE, door.ticket()))
        stream.limit_rate(2 * FRAME_BYTES)
        began_s = monotonic_s()
        await echoed(door, stream)
        assert monotonic_s() - began_s > 0.45
        stream._connection.stripes.open[5].writer.close()
        with pytest.raises(StreamLostError):
            await echoed(door, stream)

    run(scenario)


def test_a_near_link_needs_no_stripes_and_bbr_is_reported_as_it_is() -> None:
    with socket.create_server((HOST, 0)) as server, socket.create_connection(server.getsockname()) as tcp:
        assert not rates.is_loss_limited(tcp)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        assert bbr.select_bbr(tcp) == (bbr._congestion_control(tcp) == b"bbr")
