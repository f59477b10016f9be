"""Connects p2pd to peers on a machine whose environment names a proxy: directly if that works, or else by a tunnel.

p2pd knows no proxies. So it dials a loopback port, which takes one connection and copies it into a tunnel. libp2p's
own encryption runs from end to end. A machine that has reached a peer directly asks the proxy for nothing more.
"""

import asyncio
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import Any, Protocol, TypeVar

from multiaddr import Multiaddr

from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import AddressScope, host_of, peer_of, port_of, scope_of
from swarm.net.proxy import HTTPS_PORT, ForbiddenError, Proxy, ProxyError, Target, is_exempt
from swarm.net.tasks import cancel_all, spawn
from swarm.net.tcp.lane import GONE
from swarm.net.tcp.port import copy_stream, is_libp2p_node
from swarm.net.transport import StreamLostError

DIRECT_FIRST_S = 2.5
"""The head start of a direct connection: it covers one lost packet, and leaves the proxy time within a start."""
_DIRECT_LIMIT_S = 6.0
_GREETING_LIMIT_S = 5.0
_DAEMON_LIMIT_S = 60.0
"""Before it dials, p2pd looks up all names that it knows of a peer. Without DNS that takes 20 s or more."""
_FORBIDDEN_S = 600.0
"""How long a refused target is not asked for again: each refusal is a line in the institution's log."""
_MAX_REMEMBERED = 4096
_IDLE_S = 5.0
"""A tunnel that ends after a longer silence may have met the proxy's limit for idle ones."""
_LOOPBACK = "127.0.0.1"

T = TypeVar("T")
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Dialler(Protocol):
    """The calls to p2pd."""

    async def is_connected(self, peer: PeerId) -> bool: ...

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = ...) -> None:
        """Raises StreamLostError."""
        ...


class Tunnels:
    """One node's way out. Without a proxy in the environment it only passes calls on."""

    def __init__(self, daemon: Dialler) -> None:
        self._daemon = daemon
        self.warn: Callable[[str], None] = lambda text: None
        """Is told when the last tunnel ends, and when there is one again."""
        self._proxy: Proxy | None = None
        self._unusable = ""
        self._obstacles: dict[PeerId, tuple[bool, str]] = {}
        """For each peer without a tunnel: whether it has port 443, and the cause."""
        try:
            self._proxy = Proxy.from_environment()
        except ProxyError as error:  # a machine that dials directly has no use for it
            self._unusable = str(error)
        self.proxy = ""
        """HOST:PORT of the proxy while this machine depends on it; else empty."""
        self.open: dict[PeerId, Target] = {}
        """The tunnels that carry libp2p now."""
        self._is_direct = False
        self._worked: dict[PeerId, Sequence[Multiaddr]] = {}
        self._forbidden: dict[Target, tuple[float, ForbiddenError]] = {}
        self._connecting: dict[PeerId, asyncio.Task[str]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._told = ""
        """The last trouble that the user was told of, until a tunnel works again."""

    @property
    def forwarders(self) -> list[PeerId]:
        """The peers with an open tunnel; if all were cut, those that had one, the latest first."""
        return list(self.open) or list(reversed(self._worked))

    def obstacle(self, peers: Collection[PeerId]) -> str:
        """Why the proxy gives no way to these peers, with the remedy; empty if it was not asked.

        A peer on port 443 tells most, since the proxy may refuse all others whatever else is wrong.
        """
        found = [self._obstacles[peer] for peer in peers if peer in self._obstacles]
        return max(found, key=lambda each: each[0], default=(False, self._unusable))[1]

    def stay_direct(self) -> None:
        """Asks the proxy for nothing from now on."""
        self._is_direct, self.proxy = True, ""

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Connects to one peer. Raises StreamLostError."""
        if self._proxy is None or self._is_direct or all(is_exempt(_target(each)) for each in addresses):
            await self._daemon.dial(addresses)
            return
        peer = peer_of(addresses[0])
        if peer not in self._connecting:  # it outlives an impatient caller, so that a slow proxy still connects
            self._connecting[peer] = spawn(self._tasks, self._connect(self._proxy, peer, addresses))
            self._connecting[peer].add_done_callback(lambda _: self._connecting.pop(peer))
        if failure := await asyncio.shield(self._connecting[peer]):
            raise StreamLostError(failure)

    async def require(self, peer: PeerId) -> None:
        """Opens a peer's tunnel again if it has ended. Raises StreamLostError at once if p2pd would dial in vain."""
        if not self.proxy or peer in self.open or await self._daemon.is_connected(peer):
            return
        if peer not in self._worked:
            raise StreamLostError(f"{peer} cannot be reached through the proxy {self.proxy}")
        await self.connect(self._worked[peer])

    async def open_another(self, peer: PeerId) -> Streams:
        """A further tunnel to a peer that has an open one. Raises ProxyError."""
        if self._proxy is None or peer not in self.open:
            raise ProxyError(f"the tunnel to {peer} has ended")
        return await self._proxy.tunnel(self.open[peer])

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    async def _connect(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> str:
        """Returns the cause of a failure, or an empty text."""
        try:
            if not await self._daemon.is_connected(peer):
                await self._by_either_way(proxy, peer, addresses)
        except (StreamLostError, *GONE) as error:
            return str(error) or type(error).__name__
        return ""

    async def _by_either_way(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> None:
        # Look-ups without DNS cannot be cancelled, and would take up the threads that find the proxy's own address.
        direct = spawn(
            self._tasks, _find_direct_address([each for each in addresses if host_of(each) or not self.proxy])
        )
        try:
            await asyncio.wait([direct], timeout=0 if self.proxy else DIRECT_FIRST_S)
            if await self._directly(addresses, direct):
                return
            try:
                target = await self._passable(proxy, peer, addresses)
            except ProxyError as error:
                if peer in self._worked and not self.open:
                    self._tell(f"{error}. This peer keeps trying")
                await asyncio.wait([direct], timeout=DIRECT_FIRST_S if self.proxy else None)
                if not await self._directly(addresses, direct):
                    raise
                return
            if not await self._directly(addresses, direct):
                await self._through(proxy, peer, target)
                _remember(self._worked, peer, addresses)
                self._obstacles.pop(peer, None)
        finally:
            direct.cancel()

    async def _directly(self, addresses: Sequence[Multiaddr], direct: asyncio.Task[Multiaddr | None]) -> bool:
        if not direct.done() or (answering := direct.result()) is None:
            return False
        try:
            await self._daemon.dial(addresses)
        except StreamLostError:  # another node has that address, as in every private network
            return False
        # A machine that has needed its proxy may still reach peers in its own institution.
        is_telling = not self.proxy or (scope_of(answering) == AddressScope.WORLD and not self.open)
        if is_telling and not is_exempt(_target(answering)):
            self.stay_direct()
        return True

    async def _passable(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> Target:
        """The first target at which a libp2p node answers through the proxy. Raises the most telling ProxyError."""
        targets = [target for target in dict.fromkeys(map(_target, addresses)) if not is_exempt(target)]
        targets.sort(key=lambda target: target.port != HTTPS_PORT)
        has_443 = targets[0].port == HTTPS_PORT
        _remember(self._obstacles, peer, (has_443, str(proxy.silence(targets[0]))))
        tries = [asyncio.create_task(self._try(proxy, target)) for target in targets]
        try:
            for each in asyncio.as_completed(tries):
                try:
                    return await each
                except ProxyError:
                    if tries[0].done() and (error := tries[0].exception()):  # the caller may not wait for the others
                        _remember(self._obstacles, peer, (has_443, str(error)))
            return tries[0].result()
        finally:
            await cancel_all(*tries)

    async def _try(self, proxy: Proxy, target: Target) -> Target:
        if target in self._forbidden and monotonic_s() < self._forbidden[target][0]:
            raise self._forbidden[target][1].with_traceback(None)
        try:
            streams = await proxy.tunnel(target)
        except ForbiddenError as error:
            _remember(self._forbidden, target, (monotonic_s() + _FORBIDDEN_S, error))
            raise
        with suppress(TimeoutError):
            async with asyncio.timeout(_GREETING_LIMIT_S):
                if await is_libp2p_node(*streams):
                    return target
        raise ProxyError(
            f"{proxy} opens a tunnel to {target}, but no Tapestry node answers in it. The proxy may inspect TLS, or "
            f"let only TLS pass: ask its administrator to exempt {target} from inspection"
        )

    async def _through(self, proxy: Proxy, peer: PeerId, target: Target) -> None:
        """Has p2pd connect by a tunnel. The loopback port is new each time, since p2pd shuns addresses that failed."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            door.close()  # every user of this machine could dial it
            spawn(self._tasks, self._carry(proxy, peer, target, (reader, writer)))

        with closing(await asyncio.start_server(accept, sock=socket.create_server((_LOOPBACK, 0)))) as door:
            port: int = door.sockets[0].getsockname()[1]
            await self._daemon.dial([Multiaddr(f"/ip4/{_LOOPBACK}/tcp/{port}/p2p/{peer}")], _DAEMON_LIMIT_S)
        if peer in self.open:
            self._is_direct, self.proxy = False, str(proxy.at)
            if self._told:
                self._tell(f"the tunnel to {target} through {proxy} is open again")
                self._told = ""

    async def _carry(self, proxy: Proxy, peer: PeerId, target: Target, near: Streams) -> None:
        last_s = monotonic_s()

        def moved() -> None:
            nonlocal last_s
            last_s = monotonic_s()

        try:
            reader, writer = await proxy.tunnel(target)
        except ProxyError as error:
            _remember(self._obstacles, peer, (target.port == HTTPS_PORT, str(error)))
            near[1].close()
            return
        self.open[peer] = target
        inward = spawn(self._tasks, copy_stream(reader, near[1], moved))
        try:
            await copy_stream(near[0], writer, moved)
        finally:
            if self.open.get(peer) is target:
                del self.open[peer]
            writer.close()
            near[1].close()
        if inward.done() and peer in self._worked and not self.open:  # the far end has closed first
            self._tell(_ended(proxy, target, monotonic_s() - last_s))

    def _tell(self, text: str) -> None:
        if text != self._told:
            self._told = text
            self.warn(text)


def _ended(proxy: Proxy, target: Target, idle_s: float) -> str:
    text = f"the tunnel to {target} through {proxy} was cut"
    if idle_s < _IDLE_S:
        return f"{text}: the proxy or that node has stopped, or tunnels have a time limit. This peer opens another"
    return (
        f"{text} after {idle_s:.0f} idle seconds, and this peer opens another. If that repeats, ask the proxy's "
        "administrator to keep idle tunnels for two minutes"
    )


async def _find_direct_address(addresses: Sequence[Multiaddr]) -> Multiaddr | None:
    """The first address at which a libp2p node answers. Some firewalls accept every connection, so that is no proof."""

    async def answering(address: Multiaddr) -> Multiaddr | None:
        with suppress(*GONE, ValueError):
            target = _target(address)
            if await is_libp2p_node(*await asyncio.open_connection(target.host, target.port)):
                return address
        return None

    tries = [asyncio.create_task(answering(address)) for address in addresses]
    try:
        with suppress(TimeoutError):
            for each in asyncio.as_completed(tries, timeout=_DIRECT_LIMIT_S):
                if (found := await each) is not None:
                    return found
        return None
    finally:
        for each in tries:
            each.cancel()


def _target(address: Multiaddr) -> Target:
    return Target(str(address).split("/")[2], port_of([address]))


def _remember(known: dict[Any, T], key: object, value: T) -> None:
    known.pop(key, None)
    known[key] = value
    if len(known) > _MAX_REMEMBERED:
        del known[next(iter(known))]
