"""Parses the network addresses that people type, explains what is wrong with them, and tells how far they reach.

Addresses are libp2p multiaddrs, such as `/ip4/203.0.113.7/tcp/31337/p2p/<peer id>`.
"""

import ipaddress
import re
from collections.abc import Collection, Iterable
from enum import IntEnum

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId, parse_peer_id

_HOSTS = {"ip4", "ip6", "dns", "dns4", "dns6", "dnsaddr"}
_PEER_AT_END = re.compile(r"/p2p/[^/]+/?$")
_EXAMPLE = "/ip4/203.0.113.7/tcp/31337/p2p/12D3KooW..."


def parse_join_address(text: str) -> Multiaddr:
    """Parse an address to join, which must name a host, a port and the peer that answers there. Raises UsageError."""
    address = _parse(text, _EXAMPLE)
    try:
        peer_of(address)
    except ValueError as error:
        raise UsageError(
            f"{text!r} does not name the peer to join ({error}); it should look like {_EXAMPLE}, with the whole id, as "
            "bootstrap nodes and peers print it"
        ) from None
    parts = {protocol.name: value for protocol, value in address.items()}
    if not _HOSTS & parts.keys():
        raise UsageError(f"{text!r} names no host; it should look like {_EXAMPLE}")
    if "tcp" not in parts and "udp" in parts:
        raise UsageError(f"{text!r} names a UDP port, and peers listen on TCP alone; it should look like {_EXAMPLE}")
    if parts.get("tcp") in (None, "0"):  # port 0 is for listening
        raise UsageError(f"{text!r} names no port; it should look like {_EXAMPLE}")
    return address


def parse_listen_address(text: str) -> Multiaddr:
    """Parse an address to listen on. Raises UsageError."""
    address = _parse(text, "/ip4/0.0.0.0/tcp/31337")
    names = [protocol.name for protocol in address.protocols()]
    if names[:1] not in (["ip4"], ["ip6"]) or "tcp" not in names or "p2p" in names:
        raise UsageError(f"cannot listen on {text!r}; it should look like /ip4/0.0.0.0/tcp/31337")
    return address


def peer_of(address: Multiaddr) -> PeerId:
    """Return the peer id at the end of an address. Raises ValueError if there is none."""
    parts = list(address.items())
    if not parts or parts[-1][0].name != "p2p":
        raise ValueError("it does not end in /p2p/<peer id>")
    return parse_peer_id(str(parts[-1][1]))


def host_of(address: Multiaddr) -> str | None:
    """Return the IP address in a multiaddr, or None if it names its host in another way."""
    return _first_value(address, ("ip4", "ip6"))


def port_of(addresses: Iterable[Multiaddr]) -> int:
    """Return the TCP port of the first address that has one, or 0 if none has."""
    for address in addresses:
        port = _first_value(address, ("tcp",))
        if port is not None:
            return int(port)
    return 0


def tcp_address(host: str, port: int) -> Multiaddr:
    """Return the multiaddr of an IP address and a TCP port."""
    family = "ip6" if ":" in host else "ip4"
    return Multiaddr(f"/{family}/{host}/tcp/{port}")


class AddressScope(IntEnum):
    """The machines that can reach this one at an address. A lower value is a wider scope."""

    WORLD = 0
    NETWORK = 1
    """Machines in the same private network."""
    CONTAINERS = 2
    """Containers and virtual machines on this machine."""
    LINK = 3
    """Machines on the same physical link, which also have to name their network interface."""
    MACHINE = 4
    """Only this machine."""


def scope_of(address: Multiaddr, bridged: Collection[str] = ()) -> AddressScope:
    """Return which machines could use an address, judging only by its host.

    Args:
        address: A peer's address.
        bridged: The hosts that only this machine's containers can reach (`interfaces.bridged_hosts`).
    """
    host = host_of(address)
    if host is None:
        host_name = _first_value(address, _HOSTS)
        return AddressScope.MACHINE if host_name == "localhost" else AddressScope.WORLD

    ip = ipaddress.ip_address(host)
    if ip.is_loopback:
        return AddressScope.MACHINE
    if ip.is_link_local:
        return AddressScope.LINK
    if host in bridged:
        return AddressScope.CONTAINERS
    return AddressScope.WORLD if ip.is_global else AddressScope.NETWORK


def widest_first(addresses: Iterable[str], bridged: Collection[str] = ()) -> list[str]:
    """Sort multiaddrs so that those which most machines can use come first. `bridged` is passed to `scope_of`."""
    return sorted(addresses, key=lambda text: scope_of(Multiaddr(text), bridged))


def without_peer(text: str) -> str:
    """Return an address without its trailing /p2p part, which is the form needed for dialling."""
    return _PEER_AT_END.sub("", text)


def _first_value(address: Multiaddr, protocols: Collection[str]) -> str | None:
    """Return the value of the first part of an address that has one of these protocols."""
    for protocol, value in address.items():
        if protocol.name in protocols:
            return str(value)
    return None


def _parse(text: str, example: str) -> Multiaddr:
    try:
        return Multiaddr(text)
    except (MultiaddrError, ValueError) as error:
        if "/" in text[1:]:
            # The full error would quote the typed text up to three times, line breaks included.
            message = getattr(error, "message", str(error))
            cause = " ".join(message.split())
        else:
            cause = "it has one part"
        raise UsageError(f"{text!r} is not a multiaddr ({cause}); it should look like {example}") from None
