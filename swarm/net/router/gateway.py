"""Finds the router, exchanges datagrams with it, and speaks NAT-PMP in them."""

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
_MAX_DATAGRAM_BYTES = 2048
_ADDRESS, _MAP_TCP, _ANSWER = 0, 2, 128
_HEAD_BYTES = 8
"""Version, operation, result, and the router's uptime."""
_REFUSALS = {1: "unknown version", 2: "switched off", 3: "the router is offline", 4: "the router has no port left"}


class RouterError(Exception):
    """The router does not forward the port. The message says why."""


@dataclass(frozen=True)
class Gateway:
    """Where a router takes requests."""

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
    """The router of the best IPv4 default route. Raises RouterError."""
    if sys.platform == "darwin":
        with suppress(OSError, subprocess.SubprocessError, IndexError):
            said = subprocess.check_output(["/sbin/route", "-n", "get", "default"], text=True, timeout=_WAITS_S[-1])
            return Gateway(re.findall(r"gateway: (\d+(?:\.\d+){3})\s", said)[0])
    rows: list[list[str]] = []
    with suppress(OSError):
        rows = [line.split() for line in routes.read_text().splitlines()[1:]]
    found = [(int(metric), int(via, 16)) for _, _, via, _, _, _, metric, mask, *_ in rows if not int(mask, 16)]
    if not found or not min(found)[1]:
        raise RouterError("this machine has no IPv4 router")
    return Gateway(socket.inet_ntoa(struct.pack("=I", min(found)[1])))


def own_host(router: Gateway) -> str:
    """This machine's address in the router's network. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((router.host, router.nat_pmp_port))  # chooses a route, and sends nothing
        return probe.getsockname()[0]


async def exchange(router: Gateway, request: bytes, targets: Sequence[tuple[str, int]]) -> bytes:
    """The router's first answer. Other machines' answers are ignored. Raises RouterError or OSError."""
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
    """A client of NAT-PMP (RFC 6886), for one TCP port."""

    name = "NAT-PMP"

    def __init__(self, router: Gateway, port: int) -> None:
        self._router = router
        self._port = port

    async def add(self, outer_port: int, lease_s: int) -> PortMapping:
        """Adds or renews the mapping; the router may choose another port and lease. Raises RouterError or OSError."""
        host = socket.inet_ntoa(await self._ask(_ADDRESS, b"", 4))
        inner, outer, given_s = struct.unpack("!HHI", await self._map(outer_port, lease_s))
        if inner != self._port or not outer or not given_s:
            raise RouterError("an answer without a mapping for this port")
        return PortMapping(host, outer, given_s)

    async def remove(self, outer_port: int) -> None:
        """Raises RouterError or OSError."""
        await self._map(0, 0)  # NAT-PMP knows a mapping by its inner port

    async def _map(self, outer_port: int, lease_s: int) -> bytes:
        return await self._ask(_MAP_TCP, struct.pack("!2xHHI", self._port, outer_port, lease_s), 8)

    async def _ask(self, operation: int, body: bytes, answer_bytes: int) -> bytes:
        router = self._router
        answer = await exchange(router, bytes((0, operation)) + body, [(router.host, router.nat_pmp_port)])
        if result := int.from_bytes(answer[2:4]):
            raise RouterError(_REFUSALS.get(result, f"error {result}"))
        if answer[:2] != bytes((0, _ANSWER + operation)) or len(answer) != _HEAD_BYTES + answer_bytes:
            raise RouterError("a malformed answer")
        return answer[_HEAD_BYTES:]
