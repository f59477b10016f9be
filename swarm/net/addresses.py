"""Parses addresses that people type, with py-multiaddr, and explains what is wrong with them."""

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
    """An address to join: host, port and the peer id that must answer there. Raises UsageError."""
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
    """An address to listen on. Raises UsageError."""
    address = _parse(text, "/ip4/0.0.0.0/tcp/31337")
    names = [protocol.name for protocol in address.protocols()]
    if names[:1] not in (["ip4"], ["ip6"]) or "tcp" not in names or "p2p" in names:
        raise UsageError(f"cannot listen on {text!r}; it should look like /ip4/0.0.0.0/tcp/31337")
    return address


def peer_of(address: Multiaddr) -> PeerId:
    """The peer id an address ends in. Raises ValueError when it names none."""
    parts = list(address.items())
    if not parts or parts[-1][0].name != "p2p":
        raise ValueError("it does not end in /p2p/<peer id>")
    return parse_peer_id(str(parts[-1][1]))


def host_of(address: Multiaddr) -> str | None:
    """The IP address in a multiaddr; None if it names a host in another way."""
    return next((str(value) for protocol, value in address.items() if protocol.name in ("ip4", "ip6")), None)


def port_of(addresses: Iterable[Multiaddr]) -> int:
    """The TCP port of the first address that has one; 0 if none has."""
    ports = (int(str(value)) for address in addresses for protocol, value in address.items() if protocol.name == "tcp")
    return next(ports, 0)


def tcp_address(host: str, port: int) -> Multiaddr:
    """The multiaddr of an IP address and a port."""
    return Multiaddr(f"/{'ip6' if ':' in host else 'ip4'}/{host}/tcp/{port}")


class AddressScope(IntEnum):
    """From which machines an address leads to this one, the widest reach first."""

    WORLD = 0
    NETWORK = 1
    """Machines of the same private network."""
    CONTAINERS = 2
    """Containers and virtual machines on this machine."""
    LINK = 3
    """Machines on the same cable or radio, which have to name their network card as well."""
    MACHINE = 4
    """Only this machine."""


def scope_of(address: Multiaddr, bridged: Collection[str] = ()) -> AddressScope:
    """Which machines could use an address, as far as its host tells.

    Args:
        address: of a peer.
        bridged: hosts that only this machine's containers reach (`interfaces.bridged_hosts`).
    """
    host = host_of(address)
    if host is None:  # a host name
        names = (str(value) for protocol, value in address.items() if protocol.name in _HOSTS)
        return AddressScope.MACHINE if next(names, "") == "localhost" else AddressScope.WORLD
    ip = ipaddress.ip_address(host)
    if ip.is_loopback:
        return AddressScope.MACHINE
    if ip.is_link_local:
        return AddressScope.LINK
    if host in bridged:
        return AddressScope.CONTAINERS
    return AddressScope.WORLD if ip.is_global else AddressScope.NETWORK


def widest_first(addresses: Iterable[str], bridged: Collection[str] = ()) -> list[str]:
    """Multiaddrs in the order in which other machines can use them; `bridged` as for `scope_of`."""
    return sorted(addresses, key=lambda text: scope_of(Multiaddr(text), bridged))


def without_peer(text: str) -> str:
    """The same address without the /p2p part at its end, which is how a dialler wants it."""
    return _PEER_AT_END.sub("", text)


def _parse(text: str, example: str) -> Multiaddr:
    try:
        return Multiaddr(text)
    except (MultiaddrError, ValueError) as error:
        # The error quotes the typed text up to three times, line breaks included.
        cause = " ".join(getattr(error, "message", str(error)).split()) if "/" in text[1:] else "it has one part"
        raise UsageError(f"{text!r} is not a multiaddr ({cause}); it should look like {example}") from None
