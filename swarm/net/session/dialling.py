"""Finds the address at which a node answers the handshake of sessions, or explains why there is none."""

import asyncio
import socket
from collections.abc import Sequence
from typing import NamedTuple

from multiaddr import Multiaddr

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import peer_of, port_of
from swarm.net.dial_errors import describe_dial_error
from swarm.net.session.handshake import Authenticated, verify_listener
from swarm.net.tcp.lane import GONE
from swarm.net.transport import closed_on_error

_MAX_ENDPOINTS = 16
_IPV4_HEAD_START_S = 0.25
"""IPv4 is preferred, because hole punching uses the address at which nodes see this peer, and many peers lack IPv6."""
_FAMILIES = {
    "ip4": (socket.AF_INET,),
    "dns4": (socket.AF_INET,),
    "ip6": (socket.AF_INET6,),
    "dns6": (socket.AF_INET6,),
    "dns": (socket.AF_INET, socket.AF_INET6),
}
DIAL_ERRORS = (ProtocolError, ValueError, *GONE)
"""What a dial may raise. ValueError is for a host name that cannot be encoded."""


class _Endpoint(NamedTuple):
    host: str
    port: int
    family: socket.AddressFamily


async def find_listener(addresses: Sequence[Multiaddr]) -> Authenticated:
    """Dial all of a node's addresses, and return the first connection on which it proves its key.

    Raises one of `DIAL_ERRORS`, which is the most telling of the addresses' errors. The caller sets the time limit.
    """
    peer = peer_of(addresses[0])
    endpoints = _endpoints_of(addresses)
    if not endpoints:
        raise ValueError("only addresses that begin with /ip4, /ip6, /dns, /dns4 or /dns6 work on this machine")

    dials = [asyncio.create_task(_dial(peer, endpoint)) for endpoint in endpoints]
    winner: Authenticated | None = None
    try:
        winner = await _first_success(dials)
        return winner
    finally:
        for dial in dials:
            if not dial.done():
                dial.cancel()
            elif not dial.cancelled() and dial.exception() is None and dial.result() is not winner:
                dial.result().connection.close()


def describe_failure(error: BaseException) -> str:
    """Return why a dial failed. This goes by the error's type, because Windows translates its messages."""
    match error:
        case ConnectionRefusedError():
            return "it is not running, or its port is closed"
        case socket.gaierror():
            return "its host name is unknown"
        case ConnectionError() | asyncio.IncompleteReadError():
            return "it has closed the connection"
        case _:
            return describe_dial_error(error)


async def _first_success(dials: Sequence[asyncio.Task[Authenticated]]) -> Authenticated:
    errors: list[Exception] = []
    for dial in asyncio.as_completed(dials):
        try:
            return await dial
        except DIAL_ERRORS as error:
            errors.append(error)
    # An address at which something answered says more than one that is dead.
    raise max(errors, key=lambda error: isinstance(error, ProtocolError))


async def _dial(peer: PeerId, endpoint: _Endpoint) -> Authenticated:
    if endpoint.family == socket.AF_INET6:
        await asyncio.sleep(_IPV4_HEAD_START_S)
    reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port, family=endpoint.family)
    with closed_on_error(writer.close):
        return await verify_listener(reader, writer, peer)


def _endpoints_of(addresses: Sequence[Multiaddr]) -> list[_Endpoint]:
    endpoints: list[_Endpoint] = []
    for address in addresses:
        _, protocol, host, *_ = str(address).split("/")
        endpoints += [_Endpoint(host, port_of([address]), family) for family in _FAMILIES.get(protocol, ())]
    return list(dict.fromkeys(endpoints))[:_MAX_ENDPOINTS]
