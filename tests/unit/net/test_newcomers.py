"""A node's two services for newcomers, which have no passport yet.

In a *link trial*, the node exchanges loads of bytes with the newcomer, which measures the speed of its link from them.
The node also holds a passport that a member hands in, until the newcomer that waits for it asks again. The server
of `swarm.start` issues one itself, to a newcomer that holds the secret in its invite.
"""

import asyncio

import pytest

from benchmarks.memory_network import Link
from bootstrap.invite_secret import SecretAdmission
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, admit
from swarm.clock import monotonic_s, unix_s
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.invite import prove_secret
from swarm.net.link_trial import LOADS_BYTES, try_link
from swarm.net.server import FORGET_AFTER_S
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.async_tests import in_virtual_time
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.net.memory_server import (
    HELLO_WITHOUT_PASSPORT,
    RUN,
    SERVER_PEER,
    MemoryServer,
    make_hello,
    read_until_closed,
    start_memory_server,
)

OTHER_PEER = peer_identity(1)
NEWCOMER = peer_identity(2)
NEWCOMERS_PASSPORT = make_hello(NEWCOMER).passport
SECRET = bytes(range(16))
PERMIT = Gate(region="", label=Label.PRIVATE, min_contributors=1).protocol_permit


def make_caller(server: MemoryServer, peer: Identity = NEWCOMER) -> Caller:
    """Return a caller without a passport, which knows that the server runs the current release."""
    ledger = Ledger(path=None, clock=lambda: 0.0)
    transport = AuditedTransport(server.network.transport(peer.peer_id), ledger, PERMIT, serialization.CURRENT_RELEASE)
    return Caller(transport, HELLO_WITHOUT_PASSPORT)


async def ask(server: MemoryServer, peer: Identity, request: wire.Frame) -> wire.Frame:
    """Send a request about passports from `peer`, and return the answer, even if that is a refusal."""
    answer_types = wire.PassportIs | wire.PassportTaken | wire.Missing | wire.Refusal
    stream = await make_caller(server, peer).open(SERVER_PEER.peer_id, request, limit_s=5.0)
    try:
        return await stream.receive(answer_types, wire.MAX_HELLO_BYTES)
    finally:
        stream.close()


@pytest.mark.parametrize("link_bps", [0.5e6, 20e6, 400e6])
@in_virtual_time
async def test_link_trial_measures_the_rate_within_ten_seconds(link_bps: float) -> None:
    server = MemoryServer(Link(min_latency_s=0.01, max_latency_s=0.02, bytes_per_s=link_bps / 8))
    await server.start()
    began_s = monotonic_s()

    rates = await try_link(make_caller(server), SERVER_PEER.peer_id)

    assert monotonic_s() - began_s < 10
    assert rates is not None
    assert 0.5 * link_bps <= rates.up_bps <= 1.6 * link_bps
    assert 0.5 * link_bps <= rates.down_bps <= 1.6 * link_bps


@in_virtual_time
async def test_a_node_sends_no_more_than_it_was_sent() -> None:
    one_byte_for_many = wire.Load(data=memoryview(b"x"), wanted=max(LOADS_BYTES))
    async with start_memory_server() as server:
        stream = await server.connect(NEWCOMER, HELLO_WITHOUT_PASSPORT, wire.TryLink(), one_byte_for_many)

        assert await read_until_closed(stream) == []
        assert "as many come back as were sent" in server.refusals[0].reason


@in_virtual_time
async def test_one_link_is_tried_at_a_time() -> None:
    async with start_memory_server() as server:
        other_trial = await server.connect(OTHER_PEER, HELLO_WITHOUT_PASSPORT, wire.TryLink())
        await asyncio.sleep(0.1)
        assert await try_link(make_caller(server), SERVER_PEER.peer_id) is None

        other_trial.close()
        await asyncio.sleep(0.1)
        assert await try_link(make_caller(server), SERVER_PEER.peer_id) is not None


@in_virtual_time
async def test_a_passport_reaches_the_peer_that_waits_for_it() -> None:
    hand_in = wire.GivePassport(NEWCOMERS_PASSPORT)
    async with start_memory_server() as server:
        # The node does not keep a passport for which nobody has asked.
        assert await ask(server, OTHER_PEER, hand_in) == wire.PassportTaken(waits=False)
        assert await ask(server, NEWCOMER, wire.AskPassport()) == wire.Missing()

        # Now the newcomer is waiting, and it alone gets the passport.
        assert await ask(server, OTHER_PEER, hand_in) == wire.PassportTaken(waits=True)
        assert await ask(server, OTHER_PEER, wire.AskPassport()) == wire.Missing()
        assert await ask(server, NEWCOMER, wire.AskPassport()) == wire.PassportIs(NEWCOMERS_PASSPORT)

        await asyncio.sleep(FORGET_AFTER_S + 1)
        assert await ask(server, NEWCOMER, wire.AskPassport()) == wire.Missing()


@pytest.mark.parametrize(
    "passport",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"{}", id="no fields"),
        pytest.param(b"\xff", id="no JSON"),
        pytest.param(b"[" * 4000, id="deep nesting"),
        pytest.param(NEWCOMERS_PASSPORT.replace(b'"signature":"', b'"signature":"00'), id="false signature"),
    ],
)
@in_virtual_time
async def test_invalid_passport_is_not_kept(passport: bytes) -> None:
    async with start_memory_server() as server:
        await ask(server, NEWCOMER, wire.AskPassport())

        answer = await ask(server, NEWCOMER, wire.GivePassport(passport))

        assert isinstance(answer, wire.Refusal)
        assert await ask(server, NEWCOMER, wire.AskPassport()) == wire.Missing()


@in_virtual_time
async def test_a_node_of_an_older_release_is_not_asked() -> None:
    async with start_memory_server() as server:
        # A transport that is not told the other end's release assumes an older one.
        ledger = Ledger(path=None, clock=lambda: 0.0)
        transport = AuditedTransport(server.network.transport(NEWCOMER.peer_id), ledger, PERMIT)
        caller = Caller(transport, HELLO_WITHOUT_PASSPORT)

        assert await try_link(caller, SERVER_PEER.peer_id) is None
        with pytest.raises(StreamLostError, match="older release"):
            await caller.open(SERVER_PEER.peer_id, wire.AskPassport(), limit_s=1.0)


@in_virtual_time
async def test_the_secret_of_an_invite_yields_a_passport_for_the_caller() -> None:
    async with start_memory_server() as server:
        server.server.issue_passport = SecretAdmission(RUN.charter, MEMBER_KEYS[0], SECRET).issue_passport

        answer = await ask(server, NEWCOMER, wire.AskPassport(prove_secret(SECRET, NEWCOMER.peer_id), "DE"))

    assert isinstance(answer, wire.PassportIs)
    verdict = admit(passports.decode(answer.passport), NEWCOMER.peer_id, RUN.charter, RUN.id, unix_s())
    assert isinstance(verdict, Admitted)
    assert verdict.passport.jurisdiction == "DE"


@pytest.mark.parametrize(
    ("proof", "jurisdiction"),
    [
        pytest.param(b"", "DE", id="no proof"),
        pytest.param(prove_secret(bytes(16), NEWCOMER.peer_id), "DE", id="another secret"),
        pytest.param(prove_secret(SECRET, OTHER_PEER.peer_id), "DE", id="another peer's proof"),
        pytest.param(prove_secret(SECRET, NEWCOMER.peer_id), "no country", id="unknown jurisdiction"),
    ],
)
@in_virtual_time
async def test_any_other_request_yields_no_passport(proof: bytes, jurisdiction: str) -> None:
    async with start_memory_server() as server:
        server.server.issue_passport = SecretAdmission(RUN.charter, MEMBER_KEYS[0], SECRET).issue_passport

        assert await ask(server, NEWCOMER, wire.AskPassport(proof, jurisdiction)) == wire.Missing()
