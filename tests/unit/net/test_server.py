"""A peer's server on the in-memory network: a client that breaks a rule is disconnected, and others are served."""

import asyncio

import msgspec
import pytest

from swarm.charter import passport as passports
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.server import HELLO_LIMIT_S, MAX_STREAMS_PER_PEER
from swarm.net.transport import Stream
from tests.simulation import CREATED_S
from tests.unit.net.memory_server import GUEST, LINGER, PLENTY, ROGUE, RUN, Door, at_the_door, ended, hello


def test_an_admitted_peer_is_served() -> None:
    async def script(door: Door) -> None:
        await door.assert_still_serves()
        assert door.refusals() == []

    at_the_door(script)


FIRST_FRAMES: dict[str, tuple[bytes, ...]] = {
    "no hello": (wire.encode(wire.GetStatus()),),
    "nonsense": (b"\xc1",),
    "nothing at all": (b"",),
    "an oversized hello": (wire.encode(wire.Hello("", bytes(wire.MAX_HELLO_BYTES))),),
    "deep nesting": (b"\x82\xa1x" + b"\x91" * 5000,),
    "a bent hello": (wire.encode(hello(ROGUE))[:-1],),
    "two hellos": (wire.encode(hello(ROGUE)), wire.encode(hello(ROGUE))),
    "an answer as a request": (wire.encode(hello(ROGUE)), wire.encode(wire.Missing())),
    "a request with text that is no text": (wire.encode(hello(ROGUE)), b"\x81\xa1t\xa1\xff"),
    "a request that dispatch refuses": (
        wire.encode(hello(ROGUE)),
        wire.encode(wire.Prepare(2**60, wire.Ballot(1, ROGUE.peer_id))),
    ),
    "an oversized request": (wire.encode(hello(ROGUE)), bytes(wire.MAX_CONTROL_BYTES + 1)),
    "a stranger's large request": (
        wire.encode(wire.Hello("", b"")),
        wire.encode(wire.PushRecord(bytes(wire.MAX_REQUEST_BYTES))),
    ),
}


@pytest.mark.parametrize("frames", FIRST_FRAMES.values(), ids=FIRST_FRAMES)
def test_whoever_breaks_the_rules_loses_its_stream_and_is_counted(frames: tuple[bytes, ...]) -> None:
    async def script(door: Door) -> None:
        before = await door.open(GUEST)
        stream = await door.open(ROGUE)
        for frame in frames:
            await stream.send(frame)
        assert await ended(stream) == []
        assert [peer for peer, _ in door.refusals()] == [ROGUE.peer_id]
        await before.send(wire.encode(hello(GUEST)))
        await before.send(wire.encode(wire.GetStatus()))
        assert await before.receive(PLENTY)

    at_the_door(script)


@pytest.mark.parametrize("sent", [0, 1], ids=["no hello", "no request"])
def test_a_slow_hello_ends_at_its_deadline(sent: int) -> None:
    async def script(door: Door) -> None:
        stream = await door.open(ROGUE)
        if sent:
            await stream.send(wire.encode(hello(ROGUE)))
        began_s = monotonic_s()
        assert await ended(stream) == []
        assert HELLO_LIMIT_S <= monotonic_s() - began_s < HELLO_LIMIT_S + 0.1
        assert len(door.refusals()) == 1
        assert "within 10 s" in door.refusals()[0][1]

    at_the_door(script)


def other_run() -> wire.Hello:
    return msgspec.structs.replace(hello(ROGUE), run_id="0" * 64)


def bent_signature() -> wire.Hello:
    signed = passports.decode(hello(ROGUE).passport)
    return wire.Hello(RUN.id, passports.encode(msgspec.structs.replace(signed, signature="00" * 64)))


@pytest.mark.parametrize(
    ("shown", "reason"),
    [
        (hello(ROGUE, bearer=GUEST), "wrong_peer"),
        (hello(ROGUE, expires_s=CREATED_S + 1.0), "expired"),
        (other_run(), "another run"),
        (bent_signature(), "bad_signature"),
        (wire.Hello(RUN.id, b""), "passport"),
        (wire.Hello(RUN.id, b"{}"), "passport"),
        (wire.Hello(RUN.id, b"\xff" * 100), "passport"),
        (wire.Hello(RUN.id, b"[" * 4000), "passport"),
        (wire.Hello("", b""), "another run"),
    ],
)
def test_unadmitted_peer_gets_only_the_charter(shown: wire.Hello, reason: str) -> None:
    async def script(door: Door) -> None:
        stream = await door.open(ROGUE)
        await stream.send(wire.encode(shown))
        await stream.send(wire.encode(wire.GetCharter()))
        assert [wire.decode(data, wire.CharterIs).charter for data in await ended(stream)] == [b"the charter"]
        assert door.refusals() == []
        for request in (wire.GetStatus(), wire.GetState(0, (0,)), wire.GetRecords(1)):
            stream = await door.open(ROGUE)
            await stream.send(wire.encode(shown))
            await stream.send(wire.encode(request))
            (answer,) = await ended(stream)
            refusal = wire.decode(answer, wire.Refusal)
            assert refusal.code == "not_admitted"
            assert reason in refusal.reason
        assert len(door.refusals()) == 3
        assert door.served == []

    at_the_door(script)


def test_a_stranger_that_leaves_before_its_refusal_is_counted_too() -> None:
    async def script(door: Door) -> None:
        stream = await door.open(ROGUE)
        await stream.send(wire.encode(wire.Hello("", b"")))
        await stream.send(wire.encode(wire.GetStatus()))
        stream.close()
        await asyncio.sleep(1)
        assert len(door.refusals()) == 1

    at_the_door(script)


def test_a_flood_of_streams_fills_its_own_share_only() -> None:
    async def script(door: Door) -> None:
        held: list[Stream] = []
        for _ in range(MAX_STREAMS_PER_PEER):
            stream = await door.open(ROGUE)
            await stream.send(wire.encode(hello(ROGUE)))
            await stream.send(wire.encode(LINGER))
            held.append(stream)
        one_more = await door.open(ROGUE)
        assert await ended(one_more) == []
        assert [peer for peer, _ in door.refusals()] == [ROGUE.peer_id]
        await door.assert_still_serves()
        held.pop().close()
        await asyncio.sleep(1)
        again = await door.open(ROGUE)
        await again.send(wire.encode(hello(ROGUE)))
        await again.send(wire.encode(wire.GetStatus()))
        assert await again.receive(PLENTY)

    at_the_door(script)


def test_closing_a_stream_early_is_not_counted_as_a_refusal() -> None:
    async def script(door: Door) -> None:
        for frames in ((), (hello(ROGUE),), (hello(ROGUE), LINGER)):
            stream = await door.open(ROGUE)
            for frame in frames:
                await stream.send(wire.encode(frame))
            await asyncio.sleep(0.1)
            stream.close()
        await asyncio.sleep(1)
        assert door.refusals() == []

    at_the_door(script)
