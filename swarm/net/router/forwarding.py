"""Asks the home router to forward the node's port for as long as the node runs, if `--forward-port` is given.

A mapping does not prove that the node is reachable, because the provider may have another NAT. That is still decided by
asking other peers to dial back.

p2pd's own port mapping is of no use here, because it would forward p2pd's loopback port instead of the node's.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn, Self

from swarm.net.router.gateway import Gateway, NatPmp, PortMapping, RouterError
from swarm.net.router.upnp import Upnp
from swarm.net.tasks import cancel_all

LEASE_S = 3600
"""The lifetime of a mapping, after which a killed node's mapping disappears."""
_RENEW_S = 300.0
"""Far below the lease, because a router that restarts forgets its mappings."""
_MIN_RENEW_S = 5.0
_ADD_LIMIT_S = 8.0
_REMOVE_LIMIT_S = 1.0


class Forwarding:
    """A context manager that adds a port mapping, renews it, and removes it. A refusal is logged, not raised."""

    def __init__(self, port: int, find_gateway: Callable[[], Gateway], notify: Callable[[str], None]) -> None:
        self.mapping: PortMapping | None = None
        """The mapping that the router granted last. It is kept after a failed renewal, as its lease may still run."""
        self._port = port
        self._find_gateway = find_gateway
        self._log = notify
        self._client: NatPmp | Upnp | None = None

    async def __aenter__(self) -> Self:
        self._log(f"asking the router to forward TCP port {self._port}")
        outcome = await self._add()
        self._log(outcome)
        self._renewing = asyncio.create_task(self._renew(outcome))
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._renewing)
        if self._client is not None and self.mapping is not None:
            with suppress(RouterError, OSError):
                async with asyncio.timeout(_REMOVE_LIMIT_S):
                    await self._client.remove(self.mapping.port)

    async def _renew(self, last_outcome: str) -> NoReturn:
        """Keep renewing the mapping, and log the outcome whenever it changes."""
        while True:
            lease_s = LEASE_S if self.mapping is None else self.mapping.lease_s
            await asyncio.sleep(max(_MIN_RENEW_S, min(_RENEW_S, lease_s / 2)))
            outcome = await self._add()
            if outcome != last_outcome:
                last_outcome = outcome
                self._log(outcome)

    async def _add(self) -> str:
        """Request the mapping by NAT-PMP or else by UPnP, and return a sentence about the outcome for the user."""
        try:
            router = self._find_gateway()  # Look it up every time, because a laptop changes networks.
        except RouterError as error:
            return f"no port is forwarded: {error}"

        outer_port = self.mapping.port if self.mapping else self._port
        causes: list[str] = []
        for client in (NatPmp(router, self._port), Upnp(router, self._port)):
            try:
                async with asyncio.timeout(_ADD_LIMIT_S):
                    self.mapping = await client.add(outer_port, LEASE_S)
            except (RouterError, OSError) as error:
                causes.append(f"{client.name}: {str(error) or 'no answer'}")
                continue
            self._client = client
            return f"the router forwards {self.mapping.host}:{self.mapping.port} to this machine ({client.name})"
        return (
            f"the router {router.host} forwards no port ({'; '.join(causes)}): allow UPnP in its settings, or "
            f"forward TCP port {self._port} there"
        )
