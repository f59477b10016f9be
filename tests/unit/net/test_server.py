"""A peer's server on the in-memory network: a client that breaks a rule is disconnected, and others are served.

A client opens each stream with a *hello*, which carries its passport, and then sends one request.
"""

import asyncio

import pytest
from msgspec.structs import replace

from swarm.charter import passport as passports
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.server import HELLO_LIMIT_S, MAX_STREAMS_PER_PEER
from tests.async_tests import in_virtual_time
from tests.simulation import CREATED_S
from tests.unit.net.memory_server import (
    HELLO_WITHOUT_PASSPORT,
    HONEST_PEER,
    LINGERING_REQUEST,
    NO_SIZE_LIMIT,
    ROGUE_PEER,
    RUN,
    SERVED_CHARTER,
    make_hello,
    read_until_closed,
    start_memory_server,
)

ROGUES_HELLO = make_hello(ROGUE_PEER)
ENCODED_HELLO = wire.encode(ROGUES_HELLO)

# Each case lists the frames that a client sends on a new stream. The raw bytes are msgpack.
INVALID_OPENINGS = {
    "no hello": [wire.encode(wire.GetStatus())],
    "nonsense": [b"\xc1"],
    "an empty frame": [b""],
    "an oversized hello": [wire.encode(wire.Hello(run_id="", passport=bytes(wire.MAX_HELLO_BYTES)))],
    "deep nesting": [b"\x82\xa1x" + b"\x91" * 5000],
    "a truncated hello": [ENCODED_HELLO[:-1]],
    "two hellos": [ENCODED_HELLO, ENCODED_HELLO],
    "an answer as a request": [ENCODED_HELLO, wire.encode(wire.Missing())],
    "a request with invalid UTF-8": [ENCODED_HELLO, b"\x81\xa1t\xa1\xff"],
    "a request that the handler refuses": [
        ENCODED_HELLO,
        wire.encode(wire.Prepare(round=2**60, ballot=wire.Ballot(attempt=1, leader=ROGUE_PEER.peer_id))),
    ],
    "an oversized request": [ENCODED_HELLO, bytes(wire.MAX_CONTROL_BYTES + 1)],
    "a stranger's large request": [
        wire.encode(HELLO_WITHOUT_PASSPORT),
        wire.encode(wire.PushRecord(bytes(wire.MAX_REQUEST_BYTES))),
    ],
}


def make_hello_with_a_false_signature() -> wire.Hello:
    passport = passports.decode(ROGUES_HELLO.passport)
    return wire.Hello(RUN.id, passports.encode(replace(passport, signature="00" * 64)))


@in_virtual_time
async def test_an_admitted_peer_is_served() -> None:
    async with start_memory_server() as server:
        await server.assert_serves_an_honest_peer()

        assert server.refusals == []


@pytest.mark.parametrize("frames", INVALID_OPENINGS.values(), ids=INVALID_OPENINGS)
@in_virtual_time
async def test_whoever_breaks_the_rules_loses_its_stream_and_is_counted(frames: list[bytes]) -> None:
    async with start_memory_server() as server:
        honest_stream = await server.connect(HONEST_PEER)
        rogue_stream = await server.connect(ROGUE_PEER)

        for frame in frames:
            await rogue_stream.send(frame)

        assert await read_until_closed(rogue_stream) == []
        assert [refusal.peer for refusal in server.refusals] == [ROGUE_PEER.peer_id]

        # The stream that another peer had opened before still works.
        await honest_stream.send(wire.encode(make_hello(HONEST_PEER)))
        await honest_stream.send(wire.encode(wire.GetStatus()))
        assert await honest_stream.receive(NO_SIZE_LIMIT)


@pytest.mark.parametrize("frames", [[], [ROGUES_HELLO]], ids=["no hello", "no request"])
@in_virtual_time
async def test_a_slow_hello_ends_at_its_deadline(frames: list[wire.Frame]) -> None:
    async with start_memory_server() as server:
        stream = await server.connect(ROGUE_PEER, *frames)
        began_s = monotonic_s()

        assert await read_until_closed(stream) == []

        assert HELLO_LIMIT_S <= monotonic_s() - began_s < HELLO_LIMIT_S + 0.1
        (refusal,) = server.refusals
        assert "within 10 s" in refusal.reason


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        pytest.param(make_hello(HONEST_PEER), "wrong_peer", id="another peer's passport"),
        pytest.param(make_hello(ROGUE_PEER, expires_s=CREATED_S + 1.0), "expired", id="expired"),
        pytest.param(replace(ROGUES_HELLO, run_id="0" * 64), "another run", id="another run"),
        pytest.param(make_hello_with_a_false_signature(), "bad_signature", id="false signature"),
        pytest.param(wire.Hello(RUN.id, passport=b""), "passport", id="empty passport"),
        pytest.param(wire.Hello(RUN.id, passport=b"{}"), "passport", id="no fields"),
        pytest.param(wire.Hello(RUN.id, passport=b"\xff" * 100), "passport", id="no JSON"),
        pytest.param(wire.Hello(RUN.id, passport=b"[" * 4000), "passport", id="deep nesting"),
        pytest.param(HELLO_WITHOUT_PASSPORT, "another run", id="no run"),
    ],
)
@in_virtual_time
async def test_unadmitted_peer_gets_only_the_charter(hello: wire.Hello, reason: str) -> None:
    other_requests = [wire.GetStatus(), wire.GetState(round=0, wanted=(0,)), wire.GetRecords(first=1)]
    async with start_memory_server() as server:
        stream = await server.connect(ROGUE_PEER, hello, wire.GetCharter())
        (answer,) = await read_until_closed(stream)
        assert wire.decode(answer, wire.CharterIs).charter == SERVED_CHARTER
        assert server.refusals == []

        for request in other_requests:
            stream = await server.connect(ROGUE_PEER, hello, request)
            (answer,) = await read_until_closed(stream)
            refusal = wire.decode(answer, wire.Refusal)
            assert refusal.code == "not_admitted"
            assert reason in refusal.reason

        assert len(server.refusals) == len(other_requests)
        assert server.served_requests == []


@in_virtual_time
async def test_a_stranger_that_leaves_before_its_refusal_is_counted_too() -> None:
    async with start_memory_server() as server:
        stream = await server.connect(ROGUE_PEER, HELLO_WITHOUT_PASSPORT, wire.GetStatus())

        stream.close()
        await asyncio.sleep(1)

        assert len(server.refusals) == 1


@in_virtual_time
async def test_a_flood_of_streams_fills_its_own_share_only() -> None:
    async with start_memory_server() as server:
        flood = [await server.connect(ROGUE_PEER, ROGUES_HELLO, LINGERING_REQUEST) for _ in range(MAX_STREAMS_PER_PEER)]

        excess_stream = await server.connect(ROGUE_PEER)

        assert await read_until_closed(excess_stream) == []
        assert [refusal.peer for refusal in server.refusals] == [ROGUE_PEER.peer_id]
        await server.assert_serves_an_honest_peer()

        # Closing one stream makes space for another.
        flood.pop().close()
        await asyncio.sleep(1)
        next_stream = await server.connect(ROGUE_PEER, ROGUES_HELLO, wire.GetStatus())
        assert await next_stream.receive(NO_SIZE_LIMIT)


@in_virtual_time
async def test_closing_a_stream_early_is_not_counted_as_a_refusal() -> None:
    async with start_memory_server() as server:
        for frames in ([], [ROGUES_HELLO], [ROGUES_HELLO, LINGERING_REQUEST]):
            stream = await server.connect(ROGUE_PEER, *frames)
            await asyncio.sleep(0.1)
            stream.close()
        await asyncio.sleep(1)

        assert server.refusals == []
