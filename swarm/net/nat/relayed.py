"""Adds relays to a transport, so that it reaches peers that cannot be dialled, and can be reached if it is one.

The route to a peer depends on the two ends:

- A peer that is dialable, or already connected, is reached by the direct transport.
- A peer that cannot be dialled is reached through one of the relays that it announces. Bulk data goes directly instead
  if hole punching works with both routers (`punch.py`).
- If this peer is behind a proxy, it reaches unconnected peers through a peer that the proxy allows, which forwards the
  stream. A peer without the libp2p daemon reaches those of releases before 0.11 in the same way.

A peer that cannot be dialled keeps an idle stream open (*parked*) at each of its relays (`relay.py`), which join
callers' streams to it. Once the caller has proved its identity (`circuit.py`), it is served as on any other incoming
stream. A *lane* is a direct TCP connection for bulk data, which bypasses libp2p.

p2pd's own relays are not used, because they cut a connection after 128 KiB or two minutes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from typing import NoReturn, Protocol

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.nat import circuit
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.punch import Arrange
from swarm.net.nat.relay import FORWARDED_PATIENCE_S
from swarm.net.proxy import ASK_FOR_443
from swarm.net.tasks import cancel_all, spawn
from swarm.net.transport import Stream, StreamHandler, StreamLostError, Transport

PARK_LIMIT_S = 5.0
RETRY_S = 2.0
MAX_SERVED = 64
"""The most relayed streams that are served at once. At this number, the peer parks no new stream."""
_NO_PUNCH_S = 600.0
"""How long a peer is reached only through relays after a direct connection to it has failed."""


class DirectTransport(Transport, Protocol):
    """The transport that `RelayedTransport` builds on. It also knows about the proxy, and can punch holes in NATs."""

    @property
    def proxy(self) -> str:
        """The proxy's address while this machine depends on one, and otherwise an empty string."""
        ...

    @property
    def forwarders(self) -> Sequence[PeerId]:
        """The peers that a stream can be opened to through the proxy."""
        ...

    async def is_connected(self, peer: PeerId) -> bool:
        """Return whether streams to a peer need no dialling."""
        ...

    def reuse_lane(self, peer: PeerId) -> Stream | None:
        """Return a stream on an existing direct connection, or None if there is none."""
        ...

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        """Connect directly to a relayed peer. `host` is this peer's public address. Raises StreamLostError."""
        ...

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        """Play the answering side of `punch`. Raises StreamLostError."""
        ...


async def _knows_no_addresses(peer: PeerId) -> bool:
    return False


class RelayedTransport:
    """A `Transport` that chooses between the direct transport and relays for each stream."""

    def __init__(self, direct: DirectTransport, caller: Caller, identity: Identity, run_id: str) -> None:
        """Wrap a direct transport. `caller` must use that transport alone, because it makes the calls to relays."""
        self.announced: Callable[[], Mapping[PeerId, wire.Announcement]] = dict
        """Returns the announcements, in which peers state whether they can be dialled and name their relays."""
        self.lost: Callable[[], None] = lambda: None
        """Called when a stream that was parked at a relay is lost."""
        self.dial: Callable[[PeerId], Awaitable[bool]] = _knows_no_addresses
        """Connects to a peer that the direct transport cannot find, and returns whether that worked."""
        self.host = ""
        """The address at which others see this peer, once it is known."""
        self._no_punch_until_s: dict[PeerId, float] = {}
        self._direct_transport = direct
        self.peer_id = direct.peer_id
        self.reads = direct.reads
        self.measure = direct.measure
        self._caller = caller
        self._identity = identity
        self._run_id = run_id
        self._handler: StreamHandler | None = None
        self._parked: dict[PeerId, asyncio.Task[NoReturn]] = {}
        """For each of this peer's relays, the task that keeps a stream parked there."""
        self._serving: set[asyncio.Task[None]] = set()

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._direct_transport.rates_bps

    async def serve(self, handler: StreamHandler) -> None:
        self._handler = handler
        await self._direct_transport.serve(handler)

    # --- reaching others ----------------------------------------------------------------------------------------------

    async def open(self, peer: PeerId) -> Stream:
        if await self._is_beyond_proxy(peer):
            return await self._open_forwarded(peer, is_bulk=False)
        relays = self._relays_of(peer)
        if relays and not await self._direct_transport.is_connected(peer):
            return await self._open_through(relays, wire.RelayTo(peer))
        return await self._open_or_dial(peer, is_bulk=False)

    async def open_bulk(self, peer: PeerId) -> Stream:
        if await self._is_beyond_proxy(peer):
            return await self._open_forwarded(peer, is_bulk=True)
        relays = self._relays_of(peer)
        if not relays:
            return await self._open_or_dial(peer, is_bulk=True)

        if not self.announced()[peer].is_proxied:
            lane = await self._try_punch(relays, peer)
            if lane is not None:
                return lane
        return await self.open(peer)

    async def _open_or_dial(self, peer: PeerId, *, is_bulk: bool) -> Stream:
        """Open a direct stream. If that fails, connect to the peer with `dial` and try once more."""
        open_stream = self._direct_transport.open_bulk if is_bulk else self._direct_transport.open
        try:
            return await open_stream(peer)
        except StreamLostError:
            if not await self.dial(peer):
                raise
            return await open_stream(peer)

    async def _is_beyond_proxy(self, peer: PeerId) -> bool:
        """Return whether this machine depends on a proxy that gives it no way to the peer."""
        direct = self._direct_transport
        return bool(direct.proxy) and peer not in direct.forwarders and not await direct.is_connected(peer)

    async def _open_forwarded(self, peer: PeerId, *, is_bulk: bool) -> Circuit:
        """Open a stream through one of the peers that this one can reach. Raises StreamLostError."""
        if not self._caller.has_passport:
            raise StreamLostError(f"{peer} is beyond the proxy, and relays serve only those who show a passport")
        announcements = self.announced()
        own_region = self._region_of(self.peer_id)

        def rank(relay: PeerId) -> tuple[bool, bool, bool]:
            """Prefer known peers, then those in this region, which may carry regional frames, then auxiliary peers."""
            entry = announcements.get(relay)
            is_abroad = self._region_of(relay) != own_region
            is_auxiliary = entry is not None and entry.phase == "auxiliary"
            return entry is None, is_abroad, not is_auxiliary

        relays = sorted(self._direct_transport.forwarders, key=rank)[: wire.MAX_RELAYS]
        try:
            return await self._open_through(relays, wire.ForwardTo(peer, is_bulk))
        except StreamLostError as error:
            if any(relay in announcements for relay in relays):
                raise
            # No relay has announced itself, so all are bootstrap nodes that are not peers, and do not forward.
            raise StreamLostError(f"{error}: {ASK_FOR_443}") from None

    async def _try_punch(self, relays: Sequence[PeerId], peer: PeerId) -> Stream | None:
        """Return a stream on a direct connection to an undialable peer, or None if there is none and punching fails."""
        lane = self._direct_transport.reuse_lane(peer)
        if lane is not None:
            return lane
        if not self.host or monotonic_s() < self._no_punch_until_s.get(peer, 0.0):
            return None

        def arrange() -> Awaitable[Stream]:
            return self._open_through(relays, wire.RelayTo(peer), punches=True)

        try:
            return await self._direct_transport.punch(arrange, self.host)
        except StreamLostError, ProtocolError, TimeoutError:
            now_s = monotonic_s()
            self._no_punch_until_s = {other: at_s for other, at_s in self._no_punch_until_s.items() if at_s > now_s}
            self._no_punch_until_s[peer] = now_s + _NO_PUNCH_S
            return None

    def _relays_of(self, peer: PeerId) -> Sequence[PeerId]:
        """Return the relays of a peer that cannot be dialled, or none for a dialable or unknown peer."""
        entry = self.announced().get(peer)
        if entry is None or entry.dialable:
            return ()
        # Relays in the peer's own region come first, because frames that must not cross a border can use no others.
        others = [relay for relay in entry.relays if relay != self.peer_id]
        return sorted(others, key=lambda relay: self._region_of(relay) != entry.region)

    def _region_of(self, relay: PeerId) -> str:
        """Return a relay's region, or "" if it announces none. It then gets no frames that must stay in a region."""
        entry = self.announced().get(relay)
        return "" if entry is None else entry.region

    async def _open_through(
        self, relays: Sequence[PeerId], request: wire.RelayTo | wire.ForwardTo, *, punches: bool = False
    ) -> Circuit:
        """Open a stream through the first of these relays that can reach the peer. Raises StreamLostError."""
        peer = request.peer
        is_bulk = isinstance(request, wire.ForwardTo) and request.is_bulk
        open_stream = self._caller.open_bulk if is_bulk else self._caller.open
        last_error = ""
        for relay in relays:
            try:
                stream = await open_stream(relay, request, PARK_LIMIT_S)
            except StreamLostError as error:
                last_error = str(error)
                continue

            if isinstance(request, wire.ForwardTo):
                stream.send_timeout_s = FORWARDED_PATIENCE_S
            try:
                region = self._region_of(relay)
                return await circuit.call(stream, self._identity, self._run_id, peer, region=region, punches=punches)
            except (StreamLostError, ProtocolError, TimeoutError) as error:
                stream.close()
                last_error = str(error) or f"{peer} did not answer through {relay}"
            except asyncio.CancelledError:
                stream.close()  # Otherwise the other end would wait for a hello, and then blame this peer.
                raise
        raise StreamLostError(f"{peer} cannot be reached through a relay: {last_error}")

    async def forward(self, asker: PeerId, request: wire.ForwardTo) -> AuditedStream:
        """Open the onward stream when this peer is the relay, but only to a connected peer. Raises StreamLostError."""
        peer = request.peer
        if not await self._direct_transport.is_connected(peer):
            raise StreamLostError(f"{peer} is not connected")
        use_lane = request.is_bulk and peer in self.announced() and self.announced()[peer].dialable
        open_stream = self._caller.open_bulk if use_lane else self._caller.open
        return await open_stream(peer, wire.ForwardFrom(asker), PARK_LIMIT_S)

    # --- being reached ------------------------------------------------------------------------------------------------

    def park_at(self, relays: Sequence[PeerId], host: str) -> None:
        """Make this peer reachable through exactly these relays. `host` is the address at which others see it."""
        self.host = host
        for relay in self._parked.keys() - set(relays):
            self._parked.pop(relay).cancel()
        for relay in relays:
            if relay not in self._parked:
                self._parked[relay] = asyncio.create_task(self._keep_parked(relay))

    async def close(self) -> None:
        """End all parked and relayed streams."""
        await cancel_all(*self._parked.values(), *self._serving)

    async def _keep_parked(self, relay: PeerId) -> NoReturn:
        """Keep one stream parked at a relay, by parking a new one whenever a caller takes it or it is lost."""
        while True:
            if len(self._serving) >= MAX_SERVED:
                await asyncio.wait(self._serving, return_when=asyncio.FIRST_COMPLETED)
            try:
                stream = await self._caller.open(relay, wire.Park(), PARK_LIMIT_S)
            except StreamLostError:
                await asyncio.sleep(RETRY_S)
                continue

            try:
                notice = await stream.receive(wire.RelayFrom, wire.MAX_REQUEST_BYTES)
            except StreamLostError, ProtocolError:
                stream.close()
                self.lost()
                await asyncio.sleep(RETRY_S)
                continue
            except asyncio.CancelledError:
                stream.close()
                raise
            spawn(self._serving, self.answer(stream, notice.peer))

    async def answer(self, stream: AuditedStream, peer: PeerId) -> None:
        """Serve `peer` at the other end of a relay's stream, once it has proved its identity."""
        # The caller may leave at any time, or fail to prove who it is.
        with closing(stream), suppress(StreamLostError, ProtocolError, TimeoutError):
            region = self._region_of(stream.remote)
            accepted = await circuit.answer(stream, self._identity, self._run_id, peer, region=region)
            if accepted.punches:
                # Punching dials an address that the caller names, so only a peer that really is behind NAT does it.
                if stream.remote in self._parked and not self._direct_transport.proxy:
                    await self._direct_transport.answer_punch(accepted, self.host)
            elif self._handler is not None:
                await self._handler(accepted)
