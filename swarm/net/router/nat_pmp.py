"""A client of NAT-PMP (RFC 6886), for one TCP port."""

import socket
import struct

from swarm.net.router.gateway import Gateway, Mapping, RouterError, exchange

_ADDRESS, _MAP_TCP, _ANSWER = 0, 2, 128
_HEAD_BYTES = 8
"""Version, operation, result, and the router's uptime."""
_REFUSALS = {1: "unknown version", 2: "switched off", 3: "the router is offline", 4: "the router has no port left"}


class NatPmp:
    name = "NAT-PMP"

    def __init__(self, gateway: Gateway, port: int) -> None:
        self._gateway = gateway
        self._port = port

    async def add(self, outer_port: int, lease_s: int) -> Mapping:
        """Adds or renews the mapping; the router may choose another port and lease. Raises RouterError or OSError."""
        host = socket.inet_ntoa(await self._ask(_ADDRESS, b"", 4))
        inner, outer, given_s = struct.unpack("!HHI", await self._map(outer_port, lease_s))
        if inner != self._port or not outer or not given_s:
            raise RouterError("an answer without a mapping for this port")
        return Mapping(host, outer, given_s)

    async def remove(self, outer_port: int) -> None:
        """Raises RouterError or OSError."""
        await self._map(0, 0)  # NAT-PMP knows a mapping by its inner port

    async def _map(self, outer_port: int, lease_s: int) -> bytes:
        return await self._ask(_MAP_TCP, struct.pack("!2xHHI", self._port, outer_port, lease_s), 8)

    async def _ask(self, operation: int, body: bytes, answer_bytes: int) -> bytes:
        gateway = self._gateway
        answer = await exchange(gateway, bytes((0, operation)) + body, [(gateway.host, gateway.nat_pmp_port)])
        if result := int.from_bytes(answer[2:4]):
            raise RouterError(_REFUSALS.get(result, f"error {result}"))
        if answer[:2] != bytes((0, _ANSWER + operation)) or len(answer) != _HEAD_BYTES + answer_bytes:
            raise RouterError("a malformed answer")
        return answer[_HEAD_BYTES:]
