"""Connects p2pd to peers when the environment names an HTTP proxy: directly if that works, and otherwise by a tunnel.

p2pd, the libp2p daemon, does not support proxies. It therefore dials a loopback port instead, which accepts one
connection and copies it into a *tunnel*, a TCP connection through the proxy. libp2p's encryption still runs from end to
end. A machine without p2pd opens its sessions through the same tunnels (`dial_out.py`).

A machine with a proxy is in one of three modes:

    undecided   At first, a direct connection gets a head start, and the proxy is tried after it.
    dependent   Once a tunnel has worked, the proxy is tried at once. A direct route is still preferred if one answers.
    direct      Once a direct connection has shown that the machine does not need its proxy, it stops using it.
"""

import asyncio
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple, Protocol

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
"""The head start of a direct connection. It outlasts one lost packet, and still leaves time to try the proxy."""
_DIRECT_LIMIT_S = 6.0
_GREETING_LIMIT_S = 5.0
_DAEMON_LIMIT_S = 60.0
"""Before it dials, p2pd looks up all names that it knows of a peer. Without DNS that takes 20 s or more."""
_FORBIDDEN_S = 600.0
"""How long to avoid a target that the proxy has refused, because each refusal ends up in the institution's log."""
_MAX_REMEMBERED = 4096
_IDLE_S = 5.0
"""If a tunnel ends after a longer silence than this, the proxy's idle timeout may be the cause."""
_LOOPBACK = "127.0.0.1"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Dialler(Protocol):
    """The two operations of p2pd that `Tunnels` needs."""

    async def is_connected(self, peer: PeerId) -> bool: ...

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = ...) -> None:
        """Dial one peer at these addresses. Raises StreamLostError."""
        ...


class _Obstacle(NamedTuple):
    """The reason why the proxy opens no tunnel to a peer."""

    has_port_443: bool
    cause: str


class Tunnels:
    """A node's outgoing libp2p connections. If the environment names no proxy, it simply lets the daemon dial."""

    def __init__(self, daemon: Dialler) -> None:
        self._daemon = daemon
        self.warn: Callable[[str], None] = lambda text: None
        """Receives a message for the user when the last tunnel ends, and when one is open again."""
        self._configured_proxy: Proxy | None = None
        """The proxy that the environment names, whether or not this machine needs it."""
        self._config_error = ""
        """What is wrong with the environment's proxy setting, if anything."""
        self._obstacles: dict[PeerId, _Obstacle] = {}
        try:
            self._configured_proxy = Proxy.from_environment()
        except ProxyError as error:  # This is not fatal, because the machine may be able to dial directly.
            self._config_error = str(error)
        self.proxy = ""
        """The proxy's HOST:PORT in the dependent mode, and otherwise an empty string."""
        self.open: dict[PeerId, Target] = {}
        """The tunnels that carry libp2p now."""
        self._is_direct = False
        """Whether this machine is in the direct mode."""
        self._tunnelled_before: dict[PeerId, Sequence[Multiaddr]] = {}
        """The addresses of the peers that a tunnel has reached, for reconnecting."""
        self._forbidden: dict[Target, tuple[float, ForbiddenError]] = {}
        """The targets that the proxy has refused, each with the time until which it is avoided."""
        self._entrances: set[Multiaddr] = set()
        self._connecting: dict[PeerId, asyncio.Task[str]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._last_warning = ""
        """The last problem that was reported to the user. It is cleared once a tunnel works again."""

    @property
    def _depends_on_proxy(self) -> bool:
        """Whether this machine is in the dependent mode."""
        return bool(self.proxy)

    @property
    def forwarders(self) -> list[PeerId]:
        """The peers that could pass this machine's traffic on to those that the proxy does not reach.

        They are the peers with an open tunnel or, if all tunnels were cut, those that had one, the latest first.
        """
        if self.open:
            return list(self.open)
        return list(reversed(self._tunnelled_before))

    def obstacle(self, peers: Collection[PeerId]) -> str:
        """Explain why the proxy does not reach these peers and what to do, or return "" if it was not tried."""
        obstacles = [self._obstacles[peer] for peer in peers if peer in self._obstacles]
        if not obstacles:
            return self._config_error
        # A failure on port 443 is the most informative, because many proxies refuse all other ports anyway.
        return max(obstacles, key=lambda obstacle: obstacle.has_port_443).cause

    def is_entrance(self, address: Multiaddr) -> bool:
        """Return whether an address is the loopback end of a tunnel that is being opened."""
        return address in self._entrances

    def stay_direct(self) -> None:
        """Stop using the proxy."""
        self._is_direct = True
        self.proxy = ""

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Connect to one peer at these addresses. Raises StreamLostError."""
        proxy = self._configured_proxy
        if proxy is None or self._is_direct or all(is_exempt(target_of(address)) for address in addresses):
            await self._daemon.dial(addresses)
            return

        # Connecting is a task of its own, which outlives an impatient caller, so that a slow proxy still gets there.
        peer = peer_of(addresses[0])
        if peer not in self._connecting:
            self._connecting[peer] = spawn(self._tasks, self._connect(proxy, peer, addresses))
            self._connecting[peer].add_done_callback(lambda _: self._connecting.pop(peer))
        failure = await asyncio.shield(self._connecting[peer])
        if failure:
            raise StreamLostError(failure)

    async def require(self, peer: PeerId) -> None:
        """Reopen a peer's tunnel if it has ended. Raises StreamLostError at once if p2pd would dial in vain."""
        if not self._depends_on_proxy or peer in self.open or await self._daemon.is_connected(peer):
            return
        if peer not in self._tunnelled_before:
            raise StreamLostError(f"{peer} cannot be reached through the proxy {self.proxy}")
        await self.connect(self._tunnelled_before[peer])

    async def open_another(self, peer: PeerId) -> Streams:
        """Open an additional tunnel to a peer that already has one, for bulk data (a lane). Raises ProxyError."""
        if self._configured_proxy is None or peer not in self.open:
            raise ProxyError(f"the tunnel to {peer} has ended")
        return await self._configured_proxy.tunnel(self.open[peer])

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    async def _connect(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> str:
        """Connect to a peer, and return the cause of a failure, or an empty string on success."""
        try:
            if not await self._daemon.is_connected(peer):
                await self._race_direct_and_proxy(proxy, peer, addresses)
        except (StreamLostError, *GONE) as error:
            return str(error) or type(error).__name__
        return ""

    async def _race_direct_and_proxy(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> None:
        """Probe the direct route in the background while trying the proxy, and prefer it at every step."""
        # A machine that depends on its proxy probes only IP addresses. It may have no DNS, and look-ups that hang
        # cannot be cancelled, so they would occupy the threads that resolve the proxy's own name.
        candidates = [address for address in addresses if host_of(address) or not self._depends_on_proxy]
        probe = spawn(self._tasks, _find_direct_address(candidates))
        try:
            head_start_s = 0 if self._depends_on_proxy else DIRECT_FIRST_S
            await asyncio.wait([probe], timeout=head_start_s)
            if not await self._try_direct(addresses, probe):
                await self._connect_by_proxy(proxy, peer, addresses, probe)
        finally:
            probe.cancel()

    async def _connect_by_proxy(
        self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr], probe: asyncio.Task[Multiaddr | None]
    ) -> None:
        """Connect through a tunnel, unless the `probe` of the direct route succeeds after all."""
        try:
            target = await self._find_target(proxy, peer, addresses)
        except ProxyError as error:
            if peer in self._tunnelled_before and not self.open:
                self._warn_once(f"{error}. This peer keeps trying")
            # The proxy has failed, so the probe is the last chance. A dependent machine waits only briefly for it.
            last_wait_s = DIRECT_FIRST_S if self._depends_on_proxy else None
            await asyncio.wait([probe], timeout=last_wait_s)
            if await self._try_direct(addresses, probe):
                return
            raise

        # The proxy works, but the probe may have succeeded meanwhile.
        if await self._try_direct(addresses, probe):
            return
        await self._dial_by_tunnel(proxy, peer, target)
        _remember(self._tunnelled_before, peer, addresses)
        self._obstacles.pop(peer, None)

    async def _try_direct(self, addresses: Sequence[Multiaddr], probe: asyncio.Task[Multiaddr | None]) -> bool:
        """Dial directly if the probe has found an address that answers, and return whether that connected."""
        address = probe.result() if probe.done() else None
        if address is None:
            return False
        try:
            await self._daemon.dial(addresses)
        except StreamLostError:  # Another node answers there, as can happen with any private address.
            return False

        if self._proves_proxy_needless(address):
            self.stay_direct()
        return True

    def _proves_proxy_needless(self, address: Multiaddr) -> bool:
        """Return whether a direct connection to this address shows that the machine can do without its proxy."""
        if self._depends_on_proxy:
            # Such a machine may still reach peers inside its own institution, which proves nothing.
            is_internal = scope_of(address) != AddressScope.WORLD
            if is_internal or self.open:
                return False
        return not is_exempt(target_of(address))  # An exempt address never goes through the proxy anyway.

    async def _find_target(self, proxy: Proxy, peer: PeerId, addresses: Sequence[Multiaddr]) -> Target:
        """Return the first target at which a libp2p node answers through the proxy.

        Raises:
            ProxyError: No target works. This is the error of the preferred one, which is on port 443 if any is.
        """
        targets = [target for target in dict.fromkeys(map(target_of, addresses)) if not is_exempt(target)]
        targets.sort(key=lambda target: target.port != HTTPS_PORT)
        has_port_443 = targets[0].port == HTTPS_PORT
        # Until a probe ends, the known obstacle is that the proxy has not answered.
        _remember(self._obstacles, peer, _Obstacle(has_port_443, str(proxy.silence(targets[0]))))

        probes = [asyncio.create_task(self._probe_target(proxy, target)) for target in targets]
        preferred = probes[0]
        try:
            for probe in asyncio.as_completed(probes):
                try:
                    return await probe
                except ProxyError:
                    # Note the cause right away, because the caller may give up before the other probes end.
                    if preferred.done() and preferred.exception():
                        _remember(self._obstacles, peer, _Obstacle(has_port_443, str(preferred.exception())))
            return preferred.result()  # All probes have failed, so this raises the preferred one's error.
        finally:
            await cancel_all(*probes)

    async def _probe_target(self, proxy: Proxy, target: Target) -> Target:
        """Return `target` if a libp2p node answers there through the proxy. Raises ProxyError otherwise."""
        if target in self._forbidden:
            until_s, refusal = self._forbidden[target]
            if monotonic_s() < until_s:
                raise refusal.with_traceback(None)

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

    async def _dial_by_tunnel(self, proxy: Proxy, peer: PeerId, target: Target) -> None:
        """Have p2pd connect through a tunnel. Each gets a new loopback port, as p2pd avoids addresses that failed."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            listener.close()  # Accept only one connection, because any user of this machine could dial the port.
            spawn(self._tasks, self._carry(proxy, peer, target, (reader, writer)))

        listener = await asyncio.start_server(accept, sock=socket.create_server((_LOOPBACK, 0)))
        with closing(listener):
            port: int = listener.sockets[0].getsockname()[1]
            entrance = Multiaddr(f"/ip4/{_LOOPBACK}/tcp/{port}/p2p/{peer}")
            self._entrances.add(entrance)
            try:
                await self._daemon.dial([entrance], _DAEMON_LIMIT_S)
            finally:
                self._entrances.discard(entrance)

        # While p2pd dialled, `_carry` has added the peer to `open` if the tunnel works. This machine is then dependent.
        if peer in self.open:
            self._is_direct = False
            self.proxy = str(proxy.at)
            if self._last_warning:
                self._warn_once(f"the tunnel to {target} through {proxy} is open again")
                self._last_warning = ""

    async def _carry(self, proxy: Proxy, peer: PeerId, target: Target, daemon_streams: Streams) -> None:
        """Open a tunnel, and copy bytes between it and p2pd's loopback connection until either ends."""
        from_daemon, to_daemon = daemon_streams
        last_active_s = monotonic_s()

        def note_activity() -> None:
            nonlocal last_active_s
            last_active_s = monotonic_s()

        try:
            from_tunnel, to_tunnel = await proxy.tunnel(target)
        except ProxyError as error:
            _remember(self._obstacles, peer, _Obstacle(target.port == HTTPS_PORT, str(error)))
            to_daemon.close()
            return

        self.open[peer] = target
        inbound = spawn(self._tasks, copy_stream(from_tunnel, to_daemon, note_activity))
        try:
            await copy_stream(from_daemon, to_tunnel, note_activity)
        finally:
            if self.open.get(peer) is target:
                del self.open[peer]
            to_tunnel.close()
            to_daemon.close()

        was_cut_remotely = inbound.done()
        if was_cut_remotely and peer in self._tunnelled_before and not self.open:
            self._warn_once(_describe_cut(proxy, target, monotonic_s() - last_active_s))

    def _warn_once(self, text: str) -> None:
        if text != self._last_warning:
            self._last_warning = text
            self.warn(text)


def _describe_cut(proxy: Proxy, target: Target, idle_s: float) -> str:
    text = f"the tunnel to {target} through {proxy} was cut"
    if idle_s < _IDLE_S:
        return f"{text}: the proxy or that node has stopped, or tunnels have a time limit. This peer opens another"
    return (
        f"{text} after {idle_s:.0f} idle seconds, and this peer opens another. If that repeats, ask the proxy's "
        "administrator to keep idle tunnels for two minutes"
    )


async def _find_direct_address(addresses: Sequence[Multiaddr]) -> Multiaddr | None:
    """Return the first address at which a libp2p node answers without the proxy, or None if there is none.

    A successful TCP connection is not enough, because some firewalls accept every connection.
    """

    async def try_address(address: Multiaddr) -> Multiaddr | None:
        with suppress(*GONE, ValueError):
            target = target_of(address)
            reader, writer = await asyncio.open_connection(target.host, target.port)
            if await is_libp2p_node(reader, writer):
                return address
        return None

    probes = [asyncio.create_task(try_address(address)) for address in addresses]
    try:
        with suppress(TimeoutError):
            for probe in asyncio.as_completed(probes, timeout=_DIRECT_LIMIT_S):
                address = await probe
                if address is not None:
                    return address
        return None
    finally:
        for probe in probes:
            probe.cancel()


def target_of(address: Multiaddr) -> Target:
    """Return the host and the port in a multiaddr."""
    host = str(address).split("/")[2]  # A multiaddr begins with /<protocol>/<host>.
    return Target(host, port_of([address]))


def _remember[T](cache: dict[Any, T], key: object, value: T) -> None:
    """Store a value as the newest in a bounded cache, and drop the oldest if the cache is full."""
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > _MAX_REMEMBERED:
        del cache[next(iter(cache))]
