"""The addresses that a node gives others to dial: configured hosts, or those of its own hosts that lead to it."""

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


def at(*hosts: str) -> list[str]:
    return [f"/{host}/tcp/31337/p2p/{PEER}" for host in hosts]


LOOPBACK, LINK, BRIDGE, PRIVATE, PUBLIC, NAME = at(
    "ip4/127.0.0.1", "ip6/fe80::1", "ip4/172.17.0.1", "ip4/192.168.1.2", "ip4/8.8.8.8", "dns4/tapestry.example.org"
)


@pytest.mark.parametrize(
    ("known", "given_out", "reaches", "said"),
    [
        ([LOOPBACK, LINK, BRIDGE, PRIVATE, PUBLIC], [PUBLIC, PRIVATE], AddressScope.WORLD, ""),
        ([LOOPBACK, PRIVATE, NAME], [NAME, PRIVATE], AddressScope.WORLD, ""),
        ([LOOPBACK, BRIDGE, PRIVATE], [PRIVATE], AddressScope.NETWORK, "other networks cannot join"),
        ([LOOPBACK, LINK], [LINK], AddressScope.LINK, "other networks cannot join"),
        ([LOOPBACK, BRIDGE], [BRIDGE], AddressScope.CONTAINERS, "only this machine"),
        ([LOOPBACK, *at("ip6/::1")], [LOOPBACK, *at("ip6/::1")], AddressScope.MACHINE, "only this machine"),
        (at("dns4/localhost"), at("dns4/localhost"), AddressScope.MACHINE, "only this machine"),
    ],
)
def test_unreachable_address_is_not_offered_while_there_is_a_better_one(
    known: list[str], given_out: list[str], reaches: AddressScope, said: str
) -> None:
    found = offer_addresses(known, bridged={"172.17.0.1"})
    assert (found.addresses, found.scope) == (tuple(given_out), reaches)
    assert said in found.limits
    assert bool(said) == bool(found.limits)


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
    (address,) = announced_addresses(parse_announced([typed]), 31337, PEER)
    assert address == f"{dialled}/p2p/{PEER}"
    assert str(parse_join_address(address)) == address


def test_the_same_host_twice_is_one_address() -> None:
    chosen = parse_announced(["203.0.113.7", "203.0.113.7:31337"])
    assert len(announced_addresses(chosen, 31337, PEER)) == 1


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
        (found,) = parse_announced([text])
    except UsageError:
        return
    assert isinstance(found, Multiaddr)
    assert parse_join_address(announced_addresses([found], 1, PEER)[0])
