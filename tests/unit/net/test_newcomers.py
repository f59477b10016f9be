"""A node's services for newcomers that are not admitted yet: it measures their links and holds passports for them."""

import asyncio

import pytest

from benchmarks.memory_network import Link, run_virtual
from swarm.charter import passport as passports
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.link_trial import LOADS_BYTES, try_link
from swarm.net.server import FORGET_AFTER_S
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.simulation import CREATED_S, MEMBER_KEYS
from tests.unit.net.memory_server import GUEST, HOST, NOW_S, ROGUE, RUN, Door, at_the_door, ended


def stranger(door: Door, identity: Identity = ROGUE) -> Caller:
    standing = Gate(region="", label=Label.PRIVATE, min_contributors=1).protocol_permit
    transport = AuditedTransport(
        door.network.transport(identity.peer_id), Ledger(None, lambda: 0.0), standing, serialization.CURRENT_RELEASE
    )
    return Caller(transport, wire.Hello("", b""))


async def ask(door: Door, request: wire.Frame, identity: Identity = ROGUE) -> object:
    answers = wire.PassportIs | wire.PassportTaken | wire.Missing | wire.Refusal
    stream = await stranger(door, identity).open(HOST.peer_id, request, 5.0)
    try:
        return await stream.receive(answers, wire.MAX_HELLO_BYTES)
    finally:
        stream.close()


def passport_for(peer: Identity, *, signer: Identity = MEMBER_KEYS[0]) -> bytes:
    return passports.encode(passports.issue(signer, RUN.charter, peer.peer_id, "DE", NOW_S + 1000, CREATED_S))


@pytest.mark.parametrize("mbit_s", [0.5, 20, 400])
def test_link_trial_measures_the_rate_within_ten_seconds(mbit_s: float) -> None:
    async def main() -> None:
        door = Door(Link(min_latency_s=0.01, max_latency_s=0.02, bytes_per_s=mbit_s * 1e6 / 8))
        await door.transport.serve(door.server.handle)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        carried = await try_link(stranger(door), HOST.peer_id)
        assert carried is not None
        assert loop.time() - began_s < 10
        for rate_bps in (carried.up_bps, carried.down_bps):
            assert 0.5 * mbit_s <= rate_bps / 1e6 <= 1.6 * mbit_s

    run_virtual(main())


def test_a_node_sends_no_more_than_it_was_sent() -> None:
    async def script(door: Door) -> None:
        stream = await door.open(ROGUE)
        for frame in (wire.Hello("", b""), wire.TryLink(), wire.Load(memoryview(b"x"), max(LOADS_BYTES))):
            await stream.send(wire.encode(frame))
        assert await ended(stream) == []
        assert "as many come back as were sent" in door.refusals()[0][1]

    at_the_door(script)


def test_one_link_is_tried_at_a_time() -> None:
    async def script(door: Door) -> None:
        first = await door.open(GUEST)
        for frame in (wire.Hello("", b""), wire.TryLink()):
            await first.send(wire.encode(frame))
        await asyncio.sleep(0.1)
        assert await try_link(stranger(door), HOST.peer_id) is None
        first.close()
        await asyncio.sleep(0.1)
        assert await try_link(stranger(door), HOST.peer_id) is not None

    at_the_door(script)


def test_a_passport_reaches_the_peer_that_waits_for_it() -> None:
    async def script(door: Door) -> None:
        data = passport_for(ROGUE)
        assert await ask(door, wire.GivePassport(data), GUEST) == wire.PassportTaken(waits=False)
        assert await ask(door, wire.AskPassport()) == wire.Missing()
        assert await ask(door, wire.GivePassport(data), GUEST) == wire.PassportTaken(waits=True)
        assert await ask(door, wire.AskPassport(), GUEST) == wire.Missing()
        assert await ask(door, wire.AskPassport()) == wire.PassportIs(data)
        await asyncio.sleep(FORGET_AFTER_S + 1)
        assert await ask(door, wire.AskPassport()) == wire.Missing()

    at_the_door(script)


@pytest.mark.parametrize("data", [b"", b"{}", b"\xff", b"[" * 4000])
def test_malformed_passport_is_not_kept(data: bytes) -> None:
    async def script(door: Door) -> None:
        await ask(door, wire.AskPassport())
        assert isinstance(await ask(door, wire.GivePassport(data)), wire.Refusal)
        assert await ask(door, wire.AskPassport()) == wire.Missing()

    at_the_door(script)


def test_a_passport_that_no_member_signed_is_not_kept() -> None:
    async def script(door: Door) -> None:
        await ask(door, wire.AskPassport())
        bent = passport_for(ROGUE).replace(b'"signature":"', b'"signature":"00')[: wire.MAX_HELLO_BYTES]
        assert isinstance(await ask(door, wire.GivePassport(bent)), wire.Refusal)
        assert await ask(door, wire.AskPassport()) == wire.Missing()

    at_the_door(script)


def test_a_node_of_an_older_release_is_not_asked() -> None:
    async def script(door: Door) -> None:
        gate = Gate(region="", label=Label.PRIVATE, min_contributors=1)
        old = AuditedTransport(door.network.transport(ROGUE.peer_id), Ledger(None, lambda: 0.0), gate.protocol_permit)
        assert await try_link(Caller(old, wire.Hello("", b"")), HOST.peer_id) is None
        with pytest.raises(StreamLostError, match="older release"):
            await Caller(old, wire.Hello("", b"")).open(HOST.peer_id, wire.AskPassport(), 1.0)

    at_the_door(script)
