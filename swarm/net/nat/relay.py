"""Relays streams between peers that cannot connect to each other.

A peer that cannot be dialled *parks* a stream here, which means that it opens one and leaves it idle. The relay later
*joins* a caller's stream to it, by copying the frames in both directions. A peer behind a proxy cannot dial most peers,
so the relay *forwards* for it by opening the second stream itself. It does so only to peers that it is already
connected to, so that no request can make it dial an address.

Bootstrap nodes and reachable peers relay for every admitted peer, within limits. Observers get only some of the slots,
so that they cannot crowd out peers that train. The two ends encrypt their data (`circuit.py`), and each relayed frame
enters this node's ledger as `relayed`.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Protocol

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal, first_of
from swarm.net.transport import StreamLostError

MAX_PARKED = 2
"""The most streams that one peer may park. It parks the next one as soon as one is used."""
MAX_JOINED_PER_PEER = 8
MAX_JOINED = 64
MAX_JOINED_OBSERVERS = 16
"""The part of `MAX_JOINED` that observers may use."""
_NEXT_PARKED_LIMIT_S = 0.5
"""How long a request waits for a peer's next parked stream. Observers' requests do not wait."""
MAX_FORWARDED = 1024
MAX_FORWARDED_OF_A_PEER = 96
"""The limit for one asking peer. It allows a stream to each other peer of its all-reduce group, which has up to 64."""
MAX_FORWARDED_TO_A_PEER = 64
"""This is half of the streams that a peer accepts from one node, which leaves the rest for this node's own."""
FORWARDED_PATIENCE_S = 1800.0
"""The timeout of a forwarded stream. It is long because the receiver of a chunk may stall the sender while it waits for
a slow peer. The two ends have shorter limits of their own."""

Request = wire.Park | wire.RelayTo | wire.ForwardTo | wire.ForwardFrom


class Forwarder(Protocol):
    """The part of the node's own transport that forwarding needs."""

    async def forward(self, asker: PeerId, request: wire.ForwardTo) -> AuditedStream:
        """Open a stream to the requested peer, and tell it to expect `asker`. Raises StreamLostError."""
        ...

    async def answer(self, stream: AuditedStream, peer: PeerId) -> None:
        """Serve `peer` at the other end of a relay's stream."""
        ...


@dataclass(eq=False)
class _Parked:
    stream: AuditedStream
    caller_stream: AuditedStream | None = None
    """The caller's stream that is joined to this one, once there is one."""


@dataclass(frozen=True)
class _Forwarded:
    asker: PeerId
    peer: PeerId
    is_observer: bool


class Relay:
    """One node's relay service, with the streams that are parked, joined and forwarded there."""

    def __init__(self, forwarder: Forwarder | None = None) -> None:
        """Create a relay. Without a `forwarder`, it only joins callers to parked streams."""
        self._forwarder = forwarder
        self._forwarded: list[_Forwarded] = []
        self._parked: dict[PeerId, list[_Parked]] = defaultdict(list)
        """Each peer's parked streams that no caller has taken yet."""
        self._joined_counts: Counter[PeerId] = Counter()
        """The number of relayed streams that each caller has asked for."""
        self._parked_counts: Counter[PeerId] = Counter()
        """The number of each peer's parked streams, including those in use."""
        self._parked_signal = Signal()
        self._observer_streams = 0
        """The number of relayed streams that observers have asked for."""

    async def attend(self, stream: AuditedStream, request: Request, *, is_observer: bool = False) -> None:
        """Serve one stream of an admitted peer or observer until it ends. Raises ProtocolError or StreamLostError."""
        match request:
            case wire.Park():
                await self._park(stream)
            case wire.RelayTo(peer):
                await self._join(stream, peer, is_observer)
            case _ if self._forwarder is None:
                await stream.send(wire.Refusal("not_here", "this node is no peer, and forwards nothing"))
            case _ if stream.is_relayed:
                # With two relays in a row, the ends could not check both of them against a permit's region.
                raise ProtocolError("a forwarded stream inside a relayed one")
            case wire.ForwardTo():
                await self._forward(stream, request, self._forwarder, is_observer)
            case wire.ForwardFrom(peer):
                stream.send_timeout_s = FORWARDED_PATIENCE_S
                await self._forwarder.answer(stream, peer)

    async def _forward(
        self, stream: AuditedStream, request: wire.ForwardTo, forwarder: Forwarder, is_observer: bool
    ) -> None:
        """Open a stream to the requested peer, and copy frames in both directions."""
        route = _Forwarded(stream.remote, request.peer, is_observer)
        if not self._may_forward(route):
            await stream.send(wire.Refusal("busy", "this relay has too many streams already"))
            return

        self._forwarded.append(route)
        try:
            try:
                onward = await forwarder.forward(route.asker, request)
            except StreamLostError:
                await stream.send(wire.Refusal("not_here", "that peer is not connected to this relay"))
                return
            stream.send_timeout_s = FORWARDED_PATIENCE_S
            onward.send_timeout_s = FORWARDED_PATIENCE_S
            with closing(onward):
                await first_of(_copy(stream, onward), _copy(onward, stream))
        finally:
            self._forwarded.remove(route)

    def _may_forward(self, route: _Forwarded) -> bool:
        """Return whether one more stream on this route stays within all limits."""
        routes = self._forwarded
        if len(routes) >= MAX_FORWARDED or routes.count(route) >= MAX_JOINED_PER_PEER:
            return False
        if sum(other.asker == route.asker for other in routes) >= MAX_FORWARDED_OF_A_PEER:
            return False
        if sum(other.peer == route.peer for other in routes) >= MAX_FORWARDED_TO_A_PEER:
            return False
        return not route.is_observer or sum(other.is_observer for other in routes) < MAX_JOINED_OBSERVERS

    async def _park(self, stream: AuditedStream) -> None:
        """Keep a peer's stream for a future caller, and then copy the peer's frames to that caller."""
        peer = stream.remote
        waiting = self._parked[peer]
        if len(waiting) >= MAX_PARKED:
            raise ProtocolError(f"more than {MAX_PARKED} parked streams")

        parked = _Parked(stream)
        waiting.append(parked)
        self._parked_counts[peer] += 1
        self._parked_signal.fire()
        try:
            while True:
                data = await stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
                if parked.caller_stream is None:
                    raise ProtocolError("data on a parked stream that has no caller")
                await parked.caller_stream.send(data)
        finally:
            self._parked_counts[peer] -= 1
            if not self._parked_counts[peer]:
                del self._parked_counts[peer]
            if parked in waiting:
                waiting.remove(parked)
            if not waiting and self._parked.get(peer) is waiting:
                del self._parked[peer]
            if parked.caller_stream is not None:
                parked.caller_stream.close()

    async def _join(self, stream: AuditedStream, peer: PeerId, is_observer: bool) -> None:
        """Join a caller's stream to one that `peer` has parked, if the limits allow it."""
        asker = stream.remote
        is_full = self._joined_counts[asker] >= MAX_JOINED_PER_PEER or self._joined_counts.total() >= MAX_JOINED
        if is_full or (is_observer and self._observer_streams >= MAX_JOINED_OBSERVERS):
            await stream.send(wire.Refusal("busy", "this relay has too many streams already"))
            return

        # Count the stream before any await, or simultaneous requests would all pass the limits.
        self._joined_counts[asker] += 1
        if is_observer:
            self._observer_streams += 1
        try:
            await self._copy_to_parked(stream, peer, wait_s=0.0 if is_observer else _NEXT_PARKED_LIMIT_S)
        finally:
            if is_observer:
                self._observer_streams -= 1
            self._joined_counts -= Counter([asker])  # Subtracting a Counter also removes a count that reaches zero.

    async def _copy_to_parked(self, stream: AuditedStream, peer: PeerId, wait_s: float) -> None:
        """Copy a caller's frames to one of `peer`'s parked streams. `_park` copies the opposite direction."""
        parked = await self._take_parked(stream, peer, wait_s)
        if parked is None:
            await stream.send(wire.Refusal("not_here", f"{peer} has parked no stream here"))
            return
        try:
            while True:
                await parked.stream.send(await stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES))
        finally:
            parked.stream.close()

    async def _take_parked(self, stream: AuditedStream, peer: PeerId, wait_s: float) -> _Parked | None:
        """Assign one of `peer`'s parked streams to a caller and notify the peer, or return None if it has none."""
        # If all of the peer's streams are in use, it is about to park another.
        until_s = monotonic_s() + wait_s
        while self._parked_counts[peer] and not self._parked.get(peer):
            left_s = until_s - monotonic_s()
            if left_s <= 0:
                break
            await self._parked_signal.wait_within(left_s)

        while self._parked.get(peer):
            parked = self._parked[peer].pop()
            parked.caller_stream = stream
            with suppress(StreamLostError):  # Skip a stream that has died.
                await parked.stream.send(wire.RelayFrom(stream.remote))
                return parked
        return None


async def _copy(source: AuditedStream, target: AuditedStream) -> None:
    """Copy frames until the source ends, which raises StreamLostError."""
    while True:
        data = await source.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
        try:
            await target.send(data)
        except StreamLostError:
            # The target's last frames may still be on their way. The opposite copy delivers them, and then ends both.
            await asyncio.sleep(FORWARDED_PATIENCE_S)
            raise
