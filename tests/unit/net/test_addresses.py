"""Parsing of addresses that users type. Each invalid one raises a UsageError that names the fault.

Addresses are libp2p *multiaddrs*, such as /ip4/203.0.113.7/tcp/31337. One to join a run by ends in /p2p/PEER_ID.
"""

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from multiaddr import Multiaddr

from swarm.errors import UsageError
from swarm.net.addresses import parse_join_address, parse_listen_address, peer_of, widest_first, without_peer
from tests.long import example_count
from tests.simulation import peer_identity

PEER = peer_identity(1).peer_id
RELAY = peer_identity(2).peer_id
RSA_PEER = "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"
DIRECT_ADDRESS = f"/ip4/203.0.113.7/tcp/31337/p2p/{PEER}"
RELAYED_ADDRESS = f"/ip4/203.0.113.7/tcp/31337/p2p/{RELAY}/p2p-circuit/p2p/{PEER}"

PROTOCOLS = ("ip4", "ip6", "dns4", "tcp", "udp", "p2p", "p2p-circuit", "quic-v1", "unix")
VALUES = ("127.0.0.1", "::1", "80", "x", PEER)
address_like_text = st.lists(st.sampled_from(PROTOCOLS + VALUES), max_size=9).map(lambda parts: "/" + "/".join(parts))


def make_addresses(*hosts: str) -> list[str]:
    return [f"/{host}/tcp/1/p2p/{PEER}" for host in hosts]


def assert_parses_or_fails_in_one_line(parse: Callable[[str], Multiaddr], text: str) -> None:
    try:
        address = parse(text)
    except UsageError as error:
        assert "\n" not in str(error)
    else:
        assert isinstance(address, Multiaddr)


@pytest.mark.parametrize(
    "text", [DIRECT_ADDRESS, RELAYED_ADDRESS, f"/ip6/::1/tcp/1/p2p/{PEER}", f"/dns4/example.org/tcp/443/p2p/{PEER}"]
)
def test_an_address_to_join_names_the_peer_at_its_end(text: str) -> None:
    address = parse_join_address(text)

    assert peer_of(address) == PEER
    assert f"{without_peer(str(address))}/p2p/{PEER}" == str(address)


def test_an_address_where_no_peer_listens_is_refused_with_the_reason() -> None:
    with pytest.raises(UsageError, match="peers listen on TCP alone"):
        parse_join_address(f"/ip4/127.0.0.1/udp/1/quic-v1/p2p/{PEER}")


def test_the_address_that_most_machines_can_use_comes_first() -> None:
    # These are reached from the internet, the local network, this machine's containers, and one link.
    best_first = make_addresses("ip4/8.8.8.8", "ip4/192.168.1.2", "ip4/172.17.0.1", "ip6/fe80::1")
    loopback = make_addresses("ip4/127.0.0.1", "ip6/::1")

    with_bridge = widest_first(sorted(best_first + loopback), bridged={"172.17.0.1"})
    without_bridge = widest_first(reversed(best_first + loopback))

    assert with_bridge[: len(best_first)] == best_first
    assert set(without_bridge[len(best_first) :]) == set(loopback)


@pytest.mark.parametrize("address", ["/ip4/127.0.0.1/tcp/1", f"/ip4/203.0.113.7/tcp/1/p2p/{RELAY}/p2p-circuit"])
def test_an_address_without_a_peer_stays_as_it_is(address: str) -> None:
    assert without_peer(address) == address


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "does not name the peer"),
        ("/", "does not name the peer"),
        ("localhost:31337", "not a multiaddr"),
        ("/ip4/1.2.3.4\n/x", "not a multiaddr"),
        ("/ip4/203.0.113.7/tcp/31337", "does not name the peer"),
        ("/ip4/203.0.113.7/tcp/31337/p2p/", "not a multiaddr"),
        (f"/ip4/203.0.113.7/tcp/31337/p2p/{RSA_PEER}", "not the peer id of an Ed25519"),
        (f"/ip4/999.0.113.7/tcp/31337/p2p/{PEER}", "not a multiaddr"),
        (f"/ip4/203.0.113.7/tcp/99999/p2p/{PEER}", "not a multiaddr"),
        (f"/ip4/203.0.113.7/tcp/0/p2p/{PEER}", "names no port"),
        (f"/ip4/203.0.113.7/p2p/{PEER}", "names no port"),
        (f"/tcp/31337/p2p/{PEER}", "names no host"),
        (f"/p2p/{PEER}", "names no host"),
        (f"/ip4/203.0.113.7/tcp/1/p2p/{PEER}/tcp/5", "does not end in"),
    ],
)
def test_invalid_address_raises_a_one_line_error_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause) as raised:
        parse_join_address(text)

    assert "\n" not in str(raised.value)


@settings(max_examples=example_count(300))
@given(text=st.text(max_size=60) | address_like_text)
def test_whatever_is_typed_is_an_address_or_a_usage_error(text: str) -> None:
    assert_parses_or_fails_in_one_line(parse_join_address, text)
    assert_parses_or_fails_in_one_line(parse_listen_address, text)


@pytest.mark.parametrize("text", ["/ip4/0.0.0.0/tcp/31337", "/ip6/::/tcp/0", "/ip4/127.0.0.1/tcp/0"])
def test_valid_listen_address_is_parsed(text: str) -> None:
    assert str(parse_listen_address(text)) == text


@pytest.mark.parametrize(
    "text", ["/ip4/0.0.0.0", "/tcp/1", "/dns4/example.org/tcp/1", DIRECT_ADDRESS, "/ip4/0.0.0.0/udp/1", "x"]
)
def test_invalid_listen_address_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_listen_address(text)
