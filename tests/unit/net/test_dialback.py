"""How a peer finds out whether others can dial it.

It asks several helpers to *dial back* the host from which its request came. Each reports that host, and whether a
*lane* (a direct connection for bulk data) opens with the peer's *ticket*. That proves that it is the same peer, because
the ticket holds a secret. The majority of the answers decides.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import tcp_address
from swarm.net.nat.dialback import (
    MAX_PORTS,
    AskDialBack,
    DialBackVerdict,
    DialledBack,
    judge_reachability,
)
from swarm.net.tcp.lanes import Lanes, Ticket
from swarm.net.tcp.port import LIBP2P_GREETING, Port, is_libp2p_node
from tests.async_tests import in_real_time

LOOPBACK = "127.0.0.1"
PEER = PeerId("peer")
HELPER = PeerId("helper")
# The peer's host as helpers see it from its own network, from another private network, and from the internet.
LAN_HOST = "192.168.1.2"
OUTER_HOST = "198.51.100.7"
PUBLIC_HOST = "11.0.0.1"
PUBLIC_IPV6_HOST = "2a00::1"


def success_at(host: str) -> DialledBack:
    return DialledBack(host, has_libp2p=True, has_lane=True)


def failure_at(host: str) -> DialledBack:
    return DialledBack(host, has_libp2p=False, has_lane=False)


@asynccontextmanager
async def listen_for_lanes() -> AsyncIterator[Ticket]:
    """Accept lanes on a new port, and yield a ticket for the helper."""
    lanes = Lanes()
    port = Port([tcp_address(LOOPBACK, 0)])
    try:
        await port.serve(lanes.accept)
        yield lanes.ticket_for(HELPER, port.addresses())
    finally:
        await lanes.close()
        await port.close()


async def dial_back(ticket: Ticket) -> bool:
    """Return whether a helper that got this ticket in a request from loopback reaches the peer."""
    helper = Lanes()
    try:
        return await helper.is_dialable_at(PEER, ticket, LOOPBACK)
    finally:
        await helper.close()


def test_no_answers_give_no_verdict() -> None:
    assert judge_reachability([]) is None


def test_a_peer_in_the_same_network_alone_does_not_make_one_dialable() -> None:
    tie = [success_at(LAN_HOST), failure_at(OUTER_HOST)]
    outvoted = [*tie, failure_at(OUTER_HOST)]

    assert judge_reachability(tie) == DialBackVerdict(is_dialable=False, host=LAN_HOST, asked=2)
    assert judge_reachability(outvoted) == DialBackVerdict(is_dialable=False, host=OUTER_HOST, asked=3)


@pytest.mark.parametrize("has_lane", [False, True], ids=["another node", "the peer itself"])
def test_libp2p_node_at_the_port_counts_only_if_it_is_the_peer_itself(has_lane: bool) -> None:
    verdict = judge_reachability([DialledBack(OUTER_HOST, has_libp2p=True, has_lane=has_lane)])

    assert verdict == DialBackVerdict(is_dialable=has_lane, host=OUTER_HOST, asked=1)


@pytest.mark.parametrize("overruled_host", [LAN_HOST, PUBLIC_IPV6_HOST])
def test_public_answers_overrule_local_ones_and_ipv4_overrules_ipv6(overruled_host: str) -> None:
    verdict = judge_reachability([success_at(overruled_host), success_at(overruled_host), failure_at(PUBLIC_HOST)])

    assert verdict == DialBackVerdict(is_dialable=False, host=PUBLIC_HOST, asked=1)


def test_missing_answers_count_as_failures_unless_there_is_a_public_answer() -> None:
    with_public_answer = judge_reachability([success_at(PUBLIC_IPV6_HOST)], missing=3)
    with_local_answer = judge_reachability([success_at(LAN_HOST)], missing=1)

    assert with_public_answer == DialBackVerdict(is_dialable=True, host=PUBLIC_IPV6_HOST, asked=1)
    assert with_local_answer == DialBackVerdict(is_dialable=False, host=LAN_HOST, asked=2)


any_answer = st.builds(DialledBack, host=st.just(OUTER_HOST), has_libp2p=st.booleans(), has_lane=st.booleans())


@given(st.lists(any_answer, min_size=1, max_size=9))
def test_majority_of_answers_decides_in_any_order(answers: list[DialledBack]) -> None:
    successes = [answer for answer in answers if answer.has_lane]

    verdict = judge_reachability(answers)

    assert verdict is not None
    assert verdict.is_dialable == (len(successes) > len(answers) / 2)
    assert verdict == judge_reachability(answers[::-1])


@pytest.mark.parametrize("host", ["", "example.org", "1.2.3.4/tcp/1", "fe80::1%eth0"])
def test_an_answer_must_name_an_ip_address(host: str) -> None:
    with pytest.raises(ProtocolError, match="no IP address"):
        success_at(host).check()


@pytest.mark.parametrize(
    "ports", [(0,), (2**16,), (-1,), tuple(range(1, MAX_PORTS + 2))], ids=["zero", "too high", "negative", "too many"]
)
def test_dial_back_request_with_invalid_ports_is_refused(ports: tuple[int, ...]) -> None:
    request = AskDialBack(ports=ports, lane=Ticket(id=b"", secret=b"", addresses=()))

    with pytest.raises(ProtocolError, match="dial back"):
        request.check()


def test_dial_back_request_with_valid_ports_is_accepted() -> None:
    AskDialBack(ports=(31337,), lane=Ticket(id=b"", secret=b"", addresses=((OUTER_HOST, 31338),))).check()


@pytest.mark.parametrize(
    ("greeting", "is_libp2p"),
    [(LIBP2P_GREETING, True), (b"HTTP/1.1 400 Bad Request\r\n\r\n", False), (b"", False)],
    ids=["libp2p", "HTTP", "nothing"],
)
@in_real_time
async def test_only_a_libp2p_greeting_counts_as_a_libp2p_node(greeting: bytes, is_libp2p: bool) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(greet, LOOPBACK, 0) as server:
        _, port = server.sockets[0].getsockname()

        assert await is_libp2p_node(*await asyncio.open_connection(LOOPBACK, port)) is is_libp2p


@in_real_time
async def test_dial_back_succeeds_as_long_as_the_peer_listens() -> None:
    """The peer needs no handler for streams yet."""
    async with listen_for_lanes() as ticket:
        assert await dial_back(ticket)

    assert not await dial_back(ticket)


@in_real_time
async def test_helper_dials_the_host_of_the_request_and_not_that_in_the_ticket() -> None:
    async with listen_for_lanes() as ticket:
        _, port = ticket.addresses[0]
        with socket.socket() as not_listening:
            not_listening.bind(("127.0.0.2", port))

            assert await dial_back(replace(ticket, addresses=(not_listening.getsockname(),)))


@in_real_time
async def test_dial_back_fails_with_a_wrong_secret() -> None:
    async with listen_for_lanes() as ticket:
        assert not await dial_back(replace(ticket, secret=bytes(len(ticket.secret))))


@in_real_time
async def test_dial_back_fails_if_another_peer_listens_at_the_port() -> None:
    async with listen_for_lanes() as ticket, listen_for_lanes() as other_peers_ticket:
        assert not await dial_back(replace(ticket, addresses=other_peers_ticket.addresses))
