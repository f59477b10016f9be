"""Keeps a port forwarded by the router while a node runs. Only `--forward-port` starts this.

A mapping proves nothing, since the provider may have another NAT. The dial-back still decides.

p2pd's own port mapping would forward its loopback port instead of the node's (`swarm.net.tcp.port`).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn, Self

from swarm.net.router.gateway import Gateway, NatPmp, PortMapping, RouterError
from swarm.net.router.upnp import Upnp
from swarm.net.tasks import cancel_all

LEASE_S = 3600
"""The mapping of a killed node ends after this time."""
_RENEW_S = 300.0
"""Far below the lease, because a router that restarts forgets its mappings."""
_MIN_RENEW_S = 5.0
_ADD_LIMIT_S = 8.0
_REMOVE_LIMIT_S = 1.0


class Forwarding:
    """As a context manager: adds the mapping, renews it, and removes it. A refusal is said, and is no error."""

    def __init__(self, port: int, find_gateway: Callable[[], Gateway], say: Callable[[str], None]) -> None:
        self.mapping: PortMapping | None = None
        """The router's latest grant. It stays after a failed renewal, since its lease may go on."""
        self._port = port
        self._find_gateway = find_gateway
        self._log = say
        self._client: NatPmp | Upnp | None = None

    async def __aenter__(self) -> Self:
        self._log(f"asking the router to forward TCP port {self._port}")
        said = await self._add()
        self._log(said)
        self._renewing = asyncio.create_task(self._renew(said))
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._renewing)
        if self._client is not None and self.mapping is not None:
            with suppress(RouterError, OSError):
                async with asyncio.timeout(_REMOVE_LIMIT_S):
                    await self._client.remove(self.mapping.port)

    async def _renew(self, said: str) -> NoReturn:
        while True:
            lease_s = LEASE_S if self.mapping is None else self.mapping.lease_s
            await asyncio.sleep(max(_MIN_RENEW_S, min(_RENEW_S, lease_s / 2)))
            if (outcome := await self._add()) != said:
                self._log(said := outcome)

    async def _add(self) -> str:
        """Asks for the mapping. Returns a sentence for the user."""
        try:
            router = self._find_gateway()  # a laptop changes networks
        except RouterError as error:
            return f"no port is forwarded: {error}"
        causes: list[str] = []
        for client in (NatPmp(router, self._port), Upnp(router, self._port)):
            try:
                async with asyncio.timeout(_ADD_LIMIT_S):
                    self.mapping = await client.add(self.mapping.port if self.mapping else self._port, LEASE_S)
            except (RouterError, OSError) as error:
                causes.append(f"{client.name}: {str(error) or 'no answer'}")
                continue
            self._client = client
            return f"the router forwards {self.mapping.host}:{self.mapping.port} to this machine ({client.name})"
        return (
            f"the router {router.host} forwards no port ({'; '.join(causes)}): allow UPnP in its settings, or "
            f"forward TCP port {self._port} there"
        )
