"""The addresses that a node offers others to dial: the hosts given with --announce, or else the best of its own.

An address's *scope* says from where it can be reached: the world, the local network, one link, this machine's
containers, or only this machine.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from multiaddr import Multiaddr

from swarm.errors import UsageError
from swarm.net.addresses import AddressScope, parse_join_address
from swarm.net.offered import announced_addresses, offer_addresses, parse_announced
from tests.long import example_count
from tests.simulation import peer_identity

PEER = peer_identity(1).peer_id
PORT = 31337


def make_address(host: str) -> str:
    return f"/{host}/tcp/{PORT}/p2p/{PEER}"


LOOPBACK = make_address("ip4/127.0.0.1")
LOOPBACK_IPV6 = make_address("ip6/::1")
LOCALHOST = make_address("dns4/localhost")
LINK_LOCAL = make_address("ip6/fe80::1")
DOCKER_BRIDGE = make_address("ip4/172.17.0.1")
PRIVATE = make_address("ip4/192.168.1.2")
PUBLIC = make_address("ip4/8.8.8.8")
DNS_NAME = make_address("dns4/tapestry.example.org")


@pytest.mark.parametrize(
    ("own_addresses", "offered", "scope", "warning"),
    [
        ([LOOPBACK, LINK_LOCAL, DOCKER_BRIDGE, PRIVATE, PUBLIC], [PUBLIC, PRIVATE], AddressScope.WORLD, None),
        ([LOOPBACK, PRIVATE, DNS_NAME], [DNS_NAME, PRIVATE], AddressScope.WORLD, None),
        ([LOOPBACK, DOCKER_BRIDGE, PRIVATE], [PRIVATE], AddressScope.NETWORK, "other networks cannot join"),
        ([LOOPBACK, LINK_LOCAL], [LINK_LOCAL], AddressScope.LINK, "other networks cannot join"),
        ([LOOPBACK, DOCKER_BRIDGE], [DOCKER_BRIDGE], AddressScope.CONTAINERS, "only this machine"),
        ([LOOPBACK, LOOPBACK_IPV6], [LOOPBACK, LOOPBACK_IPV6], AddressScope.MACHINE, "only this machine"),
        ([LOCALHOST], [LOCALHOST], AddressScope.MACHINE, "only this machine"),
    ],
)
def test_unreachable_address_is_not_offered_while_there_is_a_better_one(
    own_addresses: list[str], offered: list[str], scope: AddressScope, warning: str | None
) -> None:
    offer = offer_addresses(own_addresses, bridged={"172.17.0.1"})

    assert offer.addresses == tuple(offered)
    assert offer.scope == scope
    if warning is None:
        assert not offer.limits
    else:
        assert warning in offer.limits


@pytest.mark.parametrize(
    ("typed", "dialled"),
    [
        ("tapestry.example.org", "/dns/tapestry.example.org/tcp/31337"),
        ("tapestry.example.org:443", "/dns/tapestry.example.org/tcp/443"),
        ("b\u00fccher.example", "/dns/xn--bcher-kva.example/tcp/31337"),
        ("203.0.113.7", "/ip4/203.0.113.7/tcp/31337"),
        ("203.0.113.7:443", "/ip4/203.0.113.7/tcp/443"),
        ("2001:db8::7", "/ip6/2001:db8::7/tcp/31337"),
        ("[2001:db8::7]:443", "/ip6/2001:db8::7/tcp/443"),
        ("/dns4/tapestry.example.org", "/dns4/tapestry.example.org/tcp/31337"),
        ("/dns6/tapestry.example.org/tcp/443", "/dns6/tapestry.example.org/tcp/443"),
        (PUBLIC, "/ip4/8.8.8.8/tcp/31337"),
    ],
)
def test_configured_host_becomes_a_join_address(typed: str, dialled: str) -> None:
    (address,) = announced_addresses(parse_announced([typed]), PORT, PEER)

    assert address == f"{dialled}/p2p/{PEER}"
    assert str(parse_join_address(address)) == address


def test_the_same_host_twice_is_one_address() -> None:
    hosts = parse_announced(["203.0.113.7", f"203.0.113.7:{PORT}"])

    assert len(announced_addresses(hosts, PORT, PEER)) == 1


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("", "no host"),
        ("https://example.org", "no host"),
        ("two words", "no host"),
        ("example.org:99999", "no host"),
        ("203.0.113.777", "no host"),
        ("/ip4/203.0.113.7/udp/1/quic-v1", "no host"),
        ("/tcp/31337", "no host"),
        ("0.0.0.0:31337", "is where a node listens"),
        ("[::]:31337", "is where a node listens"),
        ("example.org:0", "has port 0"),
    ],
)
def test_undialable_host_is_refused(typed: str, cause: str) -> None:
    with pytest.raises(UsageError, match=f"--announce: .*{cause}"):
        parse_announced([typed])


def test_at_most_four_hosts_can_be_announced() -> None:
    with pytest.raises(UsageError, match="at most 4 announced hosts, not 5"):
        parse_announced(["example.org"] * 5)


@settings(max_examples=example_count(300))
@given(st.text(max_size=40) | st.text(alphabet="/:.[]dnsip46tcp01 -_", max_size=40))
def test_whatever_is_typed_is_a_host_or_a_usage_error(text: str) -> None:
    try:
        (host,) = parse_announced([text])
    except UsageError:
        return

    assert isinstance(host, Multiaddr)
    (address,) = announced_addresses([host], PORT, PEER)
    assert parse_join_address(address)
