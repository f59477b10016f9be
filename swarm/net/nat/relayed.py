"""A transport that also reaches undialable peers through relays, and makes this peer reachable if it is one.

    a peer that says it can be dialled, or is connected to this one already     as the transport below does it
    a peer that cannot be dialled                                               through a relay that it names, and
                                                                                for many bytes directly (punch.py),
                                                                                where both routers let that happen
    any peer that is not connected, while this one is behind a proxy            through a peer that the proxy lets
                                                                                it reach, which forwards the stream

A peer that cannot be dialled keeps a stream parked at each of its relays (relay.py). The relay joins a caller's stream
to the parked one. The caller proves its identity (circuit.py), and is then served like on any other incoming stream.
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
"""The most relayed streams served at once. At this number the peer parks no new one."""
_NO_PUNCH_S = 600.0
"""How long a peer is reached only through relays after a direct connection to it has failed."""


class DirectTransport(Transport, Protocol):
    """The transport below, which can also connect through two routers."""

    @property
    def proxy(self) -> str:
        """The proxy while this machine depends on one; else empty."""
        ...

    @property
    def forwarders(self) -> Sequence[PeerId]:
        """The peers that a stream can be opened to through the proxy."""
        ...

    async def is_connected(self, peer: PeerId) -> bool:
        """Whether streams to a peer need no dialling."""
        ...

    def reuse_lane(self, peer: PeerId) -> Stream | None:
        """A stream on an existing direct connection; None if there is none."""
        ...

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        """Makes a direct connection with the other end; `host` is where others see this one. Raises StreamLostError."""
        ...

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        """The other side of `punch`. Raises StreamLostError."""
        ...


async def _knows_no_addresses(peer: PeerId) -> bool:
    return False


class RelayedTransport:
    """A transport over `DirectTransport` and relays."""

    def __init__(self, below: DirectTransport, caller: Caller, identity: Identity, run_id: str) -> None:
        """`caller` opens streams by `below` alone."""
        self.announced: Callable[[], Mapping[PeerId, wire.Announcement]] = dict
        """Gives the announcements in which peers say whether they can be dialled, and name their relays."""
        self.lost: Callable[[], None] = lambda: None
        """Called when a stream parked at a relay is lost."""
        self.dial: Callable[[PeerId], Awaitable[bool]] = _knows_no_addresses
        """Connects to a peer that the transport below does not find, and returns whether that worked."""
        self.host = ""
        self._no_punch_until_s: dict[PeerId, float] = {}
        self._direct_transport = below
        self.peer_id, self.reads, self.measure = below.peer_id, below.reads, below.measure
        self._caller = caller
        self._identity = identity
        self._run_id = run_id
        self._handler: StreamHandler | None = None
        self._parked: dict[PeerId, asyncio.Task[NoReturn]] = {}
        self._serving: set[asyncio.Task[None]] = set()

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._direct_transport.rates_bps

    async def serve(self, handler: StreamHandler) -> None:
        self._handler = handler
        await self._direct_transport.serve(handler)

    async def open(self, peer: PeerId) -> Stream:
        if await self._is_beyond_proxy(peer):
            return await self._forwarded(peer, is_bulk=False)
        relays = self._relays_of(peer)
        if relays and not await self._direct_transport.is_connected(peer):
            return await self._open_through(relays, wire.RelayTo(peer))
        return await self._dialling(self._direct_transport.open, peer)

    async def _dialling(self, opening: Callable[[PeerId], Awaitable[Stream]], peer: PeerId) -> Stream:
        try:
            return await opening(peer)
        except StreamLostError:
            if not await self.dial(peer):
                raise
            return await opening(peer)

    async def open_bulk(self, peer: PeerId) -> Stream:
        if await self._is_beyond_proxy(peer):
            return await self._forwarded(peer, is_bulk=True)
        relays = self._relays_of(peer)
        if not relays:
            return await self._dialling(self._direct_transport.open_bulk, peer)
        if self.announced()[peer].is_proxied:
            return await self.open(peer)
        return await self._direct(relays, peer) or await self.open(peer)

    async def _is_beyond_proxy(self, peer: PeerId) -> bool:
        below = self._direct_transport
        return bool(below.proxy) and peer not in below.forwarders and not await below.is_connected(peer)

    async def _forwarded(self, peer: PeerId, *, is_bulk: bool) -> Circuit:
        """A stream through a peer at the end of a tunnel. Raises StreamLostError."""
        if not self._caller.has_passport:
            raise StreamLostError(f"{peer} is beyond the proxy, and relays serve only those who show a passport")
        known, region = self.announced(), self._region_of(self.peer_id)

        def rank(relay: PeerId) -> tuple[bool, bool, bool]:
            """Frames that must not cross a border need a relay in this peer's region."""
            entry = known.get(relay)
            return entry is None, self._region_of(relay) != region, entry is None or entry.phase != "auxiliary"

        relays = sorted(self._direct_transport.forwarders, key=rank)[: wire.MAX_RELAYS]
        try:
            return await self._open_through(relays, wire.ForwardTo(peer, is_bulk))
        except StreamLostError as error:
            if any(relay in known for relay in relays):
                raise
            raise StreamLostError(f"{error}: {ASK_FOR_443}") from None

    async def _direct(self, relays: Sequence[PeerId], peer: PeerId) -> Stream | None:
        """A stream on a direct connection, if there is one or one can be made."""
        lane = self._direct_transport.reuse_lane(peer)
        if lane is not None or not self.host or monotonic_s() < self._no_punch_until_s.get(peer, 0.0):
            return lane
        try:
            return await self._direct_transport.punch(
                lambda: self._open_through(relays, wire.RelayTo(peer), punches=True), self.host
            )
        except (StreamLostError, ProtocolError, TimeoutError):
            now_s = monotonic_s()
            self._no_punch_until_s = {each: at_s for each, at_s in self._no_punch_until_s.items() if at_s > now_s}
            self._no_punch_until_s[peer] = now_s + _NO_PUNCH_S
            return None

    def _relays_of(self, peer: PeerId) -> Sequence[PeerId]:
        """The relays of a peer that cannot be dialled; none for a dialable or unknown peer."""
        entry = self.announced().get(peer)
        if entry is None or entry.dialable:
            return ()
        # Relays in the peer's own region come first: frames that must not cross a border use no others.
        others = [relay for relay in entry.relays if relay != self.peer_id]
        return sorted(others, key=lambda relay: self._region_of(relay) != entry.region)

    def _region_of(self, relay: PeerId) -> str:
        """A relay's region; empty if it announces nothing. Then it gets no frames that must not cross a border."""
        entry = self.announced().get(relay)
        return "" if entry is None else entry.region

    async def _open_through(
        self, relays: Sequence[PeerId], request: wire.RelayTo | wire.ForwardTo, *, punches: bool = False
    ) -> Circuit:
        """A stream through the first relay that can reach the peer. Raises StreamLostError."""
        peer, reason = request.peer, ""
        is_bulk = isinstance(request, wire.ForwardTo) and request.is_bulk
        for relay in relays:
            try:
                stream = await (self._caller.open_bulk if is_bulk else self._caller.open)(relay, request, PARK_LIMIT_S)
            except StreamLostError as error:
                reason = str(error)
                continue
            if isinstance(request, wire.ForwardTo):
                stream.patience_s = FORWARDED_PATIENCE_S
            try:
                region = self._region_of(relay)
                return await circuit.call(stream, self._identity, self._run_id, peer, region=region, punches=punches)
            except (StreamLostError, ProtocolError, TimeoutError) as error:
                stream.close()
                reason = str(error) or f"{peer} did not answer through {relay}"
            except asyncio.CancelledError:
                stream.close()  # or the other end would wait for a hello, and blame this peer
                raise
        raise StreamLostError(f"{peer} cannot be reached through a relay: {reason}")

    async def forward(self, asker: PeerId, request: wire.ForwardTo) -> AuditedStream:
        """The second stream of a relay, to a connected peer. Raises StreamLostError."""
        peer = request.peer
        if not await self._direct_transport.is_connected(peer):
            raise StreamLostError(f"{peer} is not connected")
        has_lanes = request.is_bulk and peer in self.announced() and self.announced()[peer].dialable
        opening = self._caller.open_bulk if has_lanes else self._caller.open
        return await opening(peer, wire.ForwardFrom(asker), PARK_LIMIT_S)

    # --- being reached ------------------------------------------------------------------------------------------------

    def park_at(self, relays: Sequence[PeerId], host: str) -> None:
        """Makes this peer reachable through these relays, and no others. Others see this peer at `host`."""
        self.host = host
        for relay in self._parked.keys() - set(relays):
            self._parked.pop(relay).cancel()
        for relay in relays:
            if relay not in self._parked:
                self._parked[relay] = asyncio.create_task(self._keep_parked(relay))

    async def close(self) -> None:
        """Ends all parked and relayed streams."""
        await cancel_all(*self._parked.values(), *self._serving)

    async def _keep_parked(self, relay: PeerId) -> NoReturn:
        while True:
            if len(self._serving) >= MAX_SERVED:
                await asyncio.wait(self._serving, return_when=asyncio.FIRST_COMPLETED)
            try:
                stream = await self._caller.open(relay, wire.Park(), PARK_LIMIT_S)
            except StreamLostError:
                await asyncio.sleep(RETRY_S)
                continue
            try:
                opened = await stream.receive(wire.RelayFrom, wire.MAX_REQUEST_BYTES)
            except (StreamLostError, ProtocolError):
                stream.close()
                self.lost()
                await asyncio.sleep(RETRY_S)
                continue
            except asyncio.CancelledError:
                stream.close()
                raise
            spawn(self._serving, self.answer(stream, opened.peer))

    async def answer(self, stream: AuditedStream, peer: PeerId) -> None:
        """Serves `peer` at the other end of a relay's stream, once it has proved its identity."""
        # The caller may leave, or prove nothing.
        with closing(stream), suppress(StreamLostError, ProtocolError, TimeoutError):
            region = self._region_of(stream.remote)
            accepted = await circuit.answer(stream, self._identity, self._run_id, peer, region=region)
            if accepted.punches:
                # Only a peer behind a router dials an address on another peer's word.
                if stream.remote in self._parked and not self._direct_transport.proxy:
                    await self._direct_transport.answer_punch(accepted, self.host)
            elif self._handler is not None:
                await self._handler(accepted)
