"""The addresses that a node gives to others: those that its operator chose, or else its own."""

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
"""As many ports as a peer may ask others to dial back."""
_PORT = re.compile(r"(.*):([0-9]{1,5})")
_EXAMPLES = "tapestry.example.org, 203.0.113.7:31337, [2001:db8::7]:31337 or /dns4/tapestry.example.org/tcp/31337"


@dataclass(frozen=True)
class OfferedAddresses:
    """The addresses for an invite, and their reach."""

    addresses: tuple[str, ...]
    """At least one multiaddr. The address that most machines can use is the first."""
    scope: AddressScope

    @property
    def limits(self) -> str:
        """Says which machines cannot join; empty if all can."""
        match self.scope:
            case AddressScope.WORLD:
                return ""
            case AddressScope.NETWORK | AddressScope.LINK:
                return "machines of other networks cannot join with this invite, since its addresses are private"
            case AddressScope.CONTAINERS | AddressScope.MACHINE:
                return "only this machine can join with this invite, since its addresses lead nowhere else"


def offer_addresses(addresses: Iterable[str], bridged: Collection[str] = ()) -> OfferedAddresses:
    """Leaves out addresses that other machines cannot use, unless there are no others.

    Args:
        addresses: multiaddrs of one or more nodes; at least one.
        bridged: as for `scope_of`.
    """
    by_reach = [(scope_of(Multiaddr(text), bridged), text) for text in widest_first(dict.fromkeys(addresses), bridged)]
    best = by_reach[0][0]
    return OfferedAddresses(
        tuple(text for reaches, text in by_reach if reaches <= max(best, AddressScope.NETWORK)), best
    )


def parse_announced(texts: Sequence[str]) -> tuple[Multiaddr, ...]:
    """Hosts that lead to this node, as people write them or as multiaddrs, with a port or without.

    Raises:
        UsageError: a text is no such host, or there are too many.
    """
    if len(texts) > MAX_ANNOUNCED:
        raise UsageError(f"--announce: a node has at most {MAX_ANNOUNCED} announced hosts, not {len(texts)}")
    return tuple(map(_parse, texts))


def announced_addresses(chosen: Sequence[Multiaddr], port: int, peer: PeerId) -> tuple[str, ...]:
    """The addresses that others dial for the chosen hosts. Hosts without a port get `port`, the node's own."""
    return tuple(f"{address}/p2p/{peer}" for address in with_ports(chosen, port))


def with_ports(hosts: Sequence[Multiaddr], port: int) -> list[Multiaddr]:
    """The same hosts, each once. Those without a port get `port`."""
    return list(dict.fromkeys(host if "/tcp/" in f"{host}" else Multiaddr(f"{host}/tcp/{port}") for host in hosts))


def _parse(text: str) -> Multiaddr:
    try:
        address = Multiaddr(without_peer(text) if text.startswith("/") else _from_host(text))
    except (MultiaddrError, ValueError):
        raise _no_host(text) from None
    parts = [(protocol.name, str(value)) for protocol, value in address.items()]
    names = [name for name, _ in parts]
    if names[:1] not in (["ip4"], ["ip6"], ["dns"], ["dns4"], ["dns6"]) or names[1:] not in ([], ["tcp"]):
        raise _no_host(text)
    if parts[0][1] in ("0.0.0.0", "::"):
        raise UsageError(f"--announce: {text!r} is where a node listens, and others cannot dial it")
    if parts[1:] == [("tcp", "0")]:
        raise UsageError(f"--announce: {text!r} has port 0: leave the port out, or name the one that leads here")
    return address


def _from_host(text: str) -> str:
    """`HOST`, `HOST:PORT` or `[IPV6]:PORT` as a multiaddr."""
    host, port = text, ""
    if not _is_ip(text) and (found := _PORT.fullmatch(text)):
        host, port = found[1], f"/tcp/{found[2]}"
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if _is_ip(host):
        return f"/{'ip6' if ':' in host else 'ip4'}/{host}{port}"
    if "/" in host or host.rpartition(".")[2].isdigit():  # a mistyped IPv4 address would pass as a name
        raise ValueError(text)
    return f"/dns/{host.encode('idna').decode()}{port}"


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _no_host(text: str) -> UsageError:
    return UsageError(f"--announce: {text!r} is no host that others can dial; write {_EXAMPLES}")
