"""Whether a peer can be dialled: each helper dials one host only, and the majority of the answers decides."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import tcp_address
from swarm.net.nat.dialback import (
    MAX_PORTS,
    AskDialBack,
    DialBackVerdict,
    DialledBack,
    answers_libp2p,
    judge_reachability,
)
from swarm.net.tcp.lanes import Lanes, Ticket
from swarm.net.tcp.port import LIBP2P_GREETING, Port

HOST = "127.0.0.1"
ASKER = PeerId("asker")
ASKED = PeerId("asked")
NEAR = "192.168.1.2"
FAR = "198.51.100.7"


def test_no_answers_give_no_verdict() -> None:
    assert judge_reachability([]) is None


def test_a_peer_in_the_same_network_alone_does_not_make_one_dialable() -> None:
    answers = [DialledBack(NEAR, True, True), DialledBack(FAR, False, False)]
    assert judge_reachability(answers) == DialBackVerdict(False, NEAR, 2)
    assert judge_reachability([*answers, DialledBack(FAR, False, False)]) == DialBackVerdict(False, FAR, 3)


def test_another_node_at_the_same_port_does_not_make_one_dialable() -> None:
    assert judge_reachability([DialledBack(FAR, True, False)]) == DialBackVerdict(False, FAR, 1)
    assert judge_reachability([DialledBack(FAR, True, True)]) == DialBackVerdict(True, FAR, 1)


def test_public_answers_overrule_local_ones_and_ipv4_overrules_ipv6() -> None:
    public = "11.0.0.1"
    ipv6 = DialledBack("2a00::1", True, True)
    for others in (DialledBack(NEAR, True, True), ipv6):
        assert judge_reachability([others, others, DialledBack(public, False, False)]) == DialBackVerdict(
            False, public, 1
        )
    assert judge_reachability([ipv6], missing=3) == DialBackVerdict(True, ipv6.host, 1)
    assert judge_reachability([DialledBack(NEAR, True, True)], missing=1) == DialBackVerdict(False, NEAR, 2)


@pytest.mark.parametrize("host", ["", "example.org", "1.2.3.4/tcp/1", "fe80::1%eth0"])
def test_an_answer_must_name_an_ip_address(host: str) -> None:
    with pytest.raises(ProtocolError, match="no IP address"):
        DialledBack(host, True, True).check()


@given(st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=9))
def test_majority_of_answers_decides_in_any_order(found: list[tuple[bool, bool]]) -> None:
    answers = [DialledBack(FAR, libp2p, lane) for libp2p, lane in found]
    verdict = judge_reachability(answers)
    assert verdict is not None
    assert verdict == judge_reachability(answers[::-1])
    assert verdict.is_dialable == (sum(lane for _, lane in found) > len(found) / 2)


@pytest.mark.parametrize("ports", [(0,), (2**16,), (-1,), tuple(range(1, MAX_PORTS + 2))])
def test_dial_back_request_with_invalid_ports_is_refused(ports: tuple[int, ...]) -> None:
    with pytest.raises(ProtocolError, match="dial back"):
        AskDialBack(ports, Ticket(b"", b"", ())).check()
    AskDialBack((31337,), Ticket(b"", b"", ((FAR, 31338),))).check()


def test_only_a_libp2p_greeting_counts_as_a_libp2p_node() -> None:
    async def scenario() -> None:
        for greeting, expected in ((LIBP2P_GREETING, True), (b"HTTP/1.1 400 Bad Request\r\n\r\n", False), (b"", False)):
            server = await asyncio.start_server(_saying(greeting), HOST, 0)
            port = server.sockets[0].getsockname()[1]
            assert await answers_libp2p(HOST, port) is expected
            server.close()
            await server.wait_closed()
        assert not await answers_libp2p(HOST, port), "nobody listens there any more"

    asyncio.run(scenario())


def test_only_the_peer_that_gave_the_ticket_proves_its_lanes() -> None:
    async def scenario() -> None:
        asker = Lanes()
        stranger = Lanes()
        asked = Lanes()
        own = Port([tcp_address(HOST, 0)])
        strange = Port([tcp_address(HOST, 0)])
        try:
            await own.serve(asker.accept)
            await strange.serve(stranger.accept)
            ticket = asker.ticket_for(ASKED, own.addresses())
            other = stranger.ticket_for(ASKED, strange.addresses())
            assert await asked.answers(ASKER, ticket, HOST), "before anybody serves, too"
            elsewhere = msgspec.structs.replace(ticket, addresses=(("203.0.113.1", ticket.addresses[0][1]),))
            assert await asked.answers(ASKER, elsewhere, HOST), "the host comes from who is asked"
            forged = msgspec.structs.replace(ticket, secret=bytes(len(ticket.secret)))
            assert not await asked.answers(ASKER, forged, HOST)
            misled = msgspec.structs.replace(ticket, addresses=other.addresses)
            assert not await asked.answers(ASKER, misled, HOST), "somebody else's lanes"
        finally:
            for each in (asker, stranger, asked, own, strange):
                await each.close()
        assert not await asked.answers(ASKER, ticket, HOST), "its door is closed"

    asyncio.run(scenario())


def _saying(words: bytes) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
    async def notify(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(words)
        await writer.drain()
        writer.close()

    return notify
