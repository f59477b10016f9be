"""Chooses the addresses that a node gives to others, and parses those that its operator names with `--announce`.

An address's *scope* says from where it can be reached, from the whole world down to this machine alone. Wider scopes
compare as smaller. A multiaddr is libp2p's form of an address, such as `/ip4/203.0.113.7/tcp/31337`.
"""

import ipaddress
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import AddressScope, scope_of, widest_first, without_peer

MAX_ANNOUNCED = 4
"""The most announced hosts, which is also the number of ports that a peer may ask others to dial back."""
_PORT = re.compile(r"(.*):([0-9]{1,5})")
_EXAMPLES = "tapestry.example.org, 203.0.113.7:31337, [2001:db8::7]:31337 or /dns4/tapestry.example.org/tcp/31337"


@dataclass(frozen=True)
class OfferedAddresses:
    """The addresses for an invite, and the scope of the best one."""

    addresses: tuple[str, ...]
    """At least one multiaddr. The address that most machines can use is the first."""
    scope: AddressScope

    @property
    def limits(self) -> str:
        """A warning about the machines that cannot join at these addresses, or an empty string if all can."""
        match self.scope:
            case AddressScope.WORLD:
                return ""
            case AddressScope.NETWORK | AddressScope.LINK:
                return "machines of other networks cannot join with this invite, since its addresses are private"
            case AddressScope.CONTAINERS | AddressScope.MACHINE:
                return "only this machine can join with this invite, since its addresses lead nowhere else"


def offer_addresses(addresses: Iterable[str], bridged: Collection[str] = ()) -> OfferedAddresses:
    """Return the addresses that other machines can use, or the least bad ones if there are none.

    Args:
        addresses: At least one multiaddr, of one or more nodes.
        bridged: The hosts that only this machine's containers can reach.
    """
    ordered = widest_first(dict.fromkeys(addresses), bridged)
    best_scope = scope_of(Multiaddr(ordered[0]), bridged)
    # Keep all public and private addresses. Narrower ones are offered only if there is nothing better.
    worst_scope = max(best_scope, AddressScope.NETWORK)
    usable = tuple(text for text in ordered if scope_of(Multiaddr(text), bridged) <= worst_scope)
    return OfferedAddresses(usable, best_scope)


def parse_announced(texts: Sequence[str]) -> tuple[Multiaddr, ...]:
    """Parse the values of `--announce`, which are host names, IP addresses or multiaddrs, with or without a port.

    Raises:
        UsageError: A text is not a host that others can dial, or there are too many.
    """
    if len(texts) > MAX_ANNOUNCED:
        raise UsageError(f"--announce: a node has at most {MAX_ANNOUNCED} announced hosts, not {len(texts)}")
    return tuple(map(_parse_host, texts))


def announced_addresses(chosen: Sequence[Multiaddr], port: int, peer: PeerId) -> tuple[str, ...]:
    """Return the full addresses of a node at the chosen hosts. Hosts without a port get the node's own `port`."""
    return tuple(f"{address}/p2p/{peer}" for address in with_ports(chosen, port))


def with_ports(hosts: Sequence[Multiaddr], port: int) -> list[Multiaddr]:
    """Add `port` to the hosts that have none, and remove duplicates."""
    addresses = [host if "/tcp/" in str(host) else Multiaddr(f"{host}/tcp/{port}") for host in hosts]
    return list(dict.fromkeys(addresses))


def _parse_host(text: str) -> Multiaddr:
    try:
        address = Multiaddr(without_peer(text) if text.startswith("/") else host_to_multiaddr(text))
    except MultiaddrError, ValueError:
        raise _not_a_host(text) from None

    parts = [(protocol.name, str(value)) for protocol, value in address.items()]
    names = [name for name, _ in parts]
    begins_with_host = bool(names) and names[0] in ("ip4", "ip6", "dns", "dns4", "dns6")
    if not begins_with_host or names[1:] not in ([], ["tcp"]):
        raise _not_a_host(text)

    _, host = parts[0]
    if host in ("0.0.0.0", "::"):
        raise UsageError(f"--announce: {text!r} is where a node listens, and others cannot dial it")
    if parts[1:] == [("tcp", "0")]:
        raise UsageError(f"--announce: {text!r} has port 0: leave the port out, or name the one that leads here")
    return address


def host_to_multiaddr(text: str) -> str:
    """Rewrite `HOST`, `HOST:PORT` or `[IPV6]:PORT` as a multiaddr. Raises ValueError."""
    host = text
    port_suffix = ""
    with_port = _PORT.fullmatch(text)
    if with_port and not is_ip(text):  # The last group of a bare IPv6 address can look like a port.
        host = with_port[1]
        port_suffix = f"/tcp/{with_port[2]}"
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]

    if is_ip(host):
        family = "ip6" if ":" in host else "ip4"
        return f"/{family}/{host}{port_suffix}"
    if "/" in host or host.rpartition(".")[2].isdigit():  # A mistyped IPv4 address would otherwise pass as a name.
        raise ValueError(text)
    return f"/dns/{host.encode('idna').decode()}{port_suffix}"


def is_ip(text: str) -> bool:
    """Return whether a text is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _not_a_host(text: str) -> UsageError:
    return UsageError(f"--announce: {text!r} is no host that others can dial; write {_EXAMPLES}")
