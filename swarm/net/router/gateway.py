"""Finds this machine's router (its default gateway), and asks it for port mappings by NAT-PMP (RFC 6886).

A port mapping makes the router forward one of its own ports (the *outer* port) to a port of this machine (the *inner*
one), for a limited time, the *lease*. `upnp.py` implements the other common protocol for this, and shares the datagram
exchange defined here.
"""

import asyncio
import re
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

_WAITS_S = (0.25, 0.5, 1.0)
"""How long to wait for an answer after each transmission of a request."""
_ROUTE_COMMAND_LIMIT_S = 1.0
_MAX_DATAGRAM_BYTES = 2048
# NAT-PMP's operation codes.
_GET_ADDRESS = 0
_MAP_TCP = 2
_ANSWER = 128
"""An answer carries the request's operation code plus this."""
_HEAD_BYTES = 8
"""The header of an answer: version, operation, result, and the router's uptime."""
_REFUSALS = {1: "unknown version", 2: "switched off", 3: "the router is offline", 4: "the router has no port left"}


class RouterError(Exception):
    """The router does not forward the port. The message says why."""


@dataclass(frozen=True)
class Gateway:
    """The addresses at which a router takes NAT-PMP and UPnP requests."""

    host: str
    nat_pmp_port: int = 5351
    ssdp: tuple[str, int] = ("239.255.255.250", 1900)


@dataclass(frozen=True)
class PortMapping:
    """A port of the router that leads to this machine."""

    host: str
    port: int
    lease_s: int


def default_router(routes: Path = Path("/proc/net/route")) -> Gateway:
    """Return the router of the best IPv4 default route. Raises RouterError if there is none."""
    if sys.platform == "darwin":
        with suppress(OSError, subprocess.SubprocessError, IndexError):
            command = ["/sbin/route", "-n", "get", "default"]
            output = subprocess.check_output(command, encoding="utf-8", timeout=_ROUTE_COMMAND_LIMIT_S)
            return Gateway(re.findall(r"gateway: (\d+(?:\.\d+){3})\s", output)[0])

    rows: list[list[str]] = []
    with suppress(OSError):
        rows = [line.split() for line in routes.read_text(encoding="utf-8").splitlines()[1:]]

    # A default route has the mask 0, and the one with the lowest metric is the best.
    default_routes: list[tuple[int, int]] = []
    # The columns are Iface, Destination, Gateway, Flags, RefCnt, Use, Metric, Mask and a few more.
    for _, _, next_hop_hex, _, _, _, metric, mask_hex, *_ in rows:
        if int(mask_hex, 16) == 0:
            default_routes.append((int(metric), int(next_hop_hex, 16)))
    _, next_hop = min(default_routes, default=(0, 0))
    if not next_hop:
        raise RouterError("this machine has no IPv4 router")
    return Gateway(socket.inet_ntoa(struct.pack("=I", next_hop)))


def own_host(router: Gateway) -> str:
    """Return this machine's address in the router's network. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((router.host, router.nat_pmp_port))  # For UDP, this only chooses a route and sends nothing.
        return probe.getsockname()[0]


async def exchange(router: Gateway, request: bytes, targets: Sequence[tuple[str, int]]) -> bytes:
    """Send a datagram to the targets, with retries, and return the router's first answer. Other machines are ignored.

    Raises:
        RouterError: The router does not answer.
        OSError: The datagram cannot be sent.
    """
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[bytes] = loop.create_future()

    class Listener(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
            if addr[0] == router.host and not answer.done():
                answer.set_result(data[:_MAX_DATAGRAM_BYTES])

    transport, _ = await loop.create_datagram_endpoint(Listener, local_addr=(own_host(router), 0))
    with closing(transport):
        for wait_s in _WAITS_S:
            for target in targets:
                transport.sendto(request, target)
            await asyncio.wait([answer], timeout=wait_s)
            if answer.done():
                return answer.result()
    raise RouterError("no answer")


class NatPmp:
    """A NAT-PMP client that forwards one TCP port. Its methods raise RouterError or OSError."""

    name = "NAT-PMP"

    def __init__(self, router: Gateway, port: int) -> None:
        self._router = router
        self._port = port

    async def add(self, outer_port: int, lease_s: int) -> PortMapping:
        """Add or renew the mapping. The router may grant another port and lease than those requested."""
        host = socket.inet_ntoa(await self._ask(_GET_ADDRESS, b"", answer_bytes=4))
        answer = await self._map(outer_port, lease_s)
        inner_port, granted_port, granted_s = struct.unpack("!HHI", answer)
        if inner_port != self._port or not granted_port or not granted_s:
            raise RouterError("an answer without a mapping for this port")
        return PortMapping(host, granted_port, granted_s)

    async def remove(self, outer_port: int) -> None:
        """Remove the mapping. NAT-PMP identifies it by its inner port, so `outer_port` is not needed."""
        await self._map(0, 0)

    async def _map(self, outer_port: int, lease_s: int) -> bytes:
        return await self._ask(_MAP_TCP, struct.pack("!2xHHI", self._port, outer_port, lease_s), answer_bytes=8)

    async def _ask(self, operation: int, body: bytes, answer_bytes: int) -> bytes:
        """Send one request, and return the body of its answer."""
        router = self._router
        answer = await exchange(router, bytes((0, operation)) + body, [(router.host, router.nat_pmp_port)])
        result_code = int.from_bytes(answer[2:4])
        if result_code:
            raise RouterError(_REFUSALS.get(result_code, f"error {result_code}"))
        if answer[:2] != bytes((0, _ANSWER + operation)) or len(answer) != _HEAD_BYTES + answer_bytes:
            raise RouterError("a malformed answer")
        return answer[_HEAD_BYTES:]
