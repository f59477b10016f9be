"""The middle of a relayed stream: joins an incoming stream to one that an undialable peer has parked here.

Bootstrap nodes and reachable peers relay for every admitted peer, within limits. Observers may use only some of the
places, which leaves room for peers that train. The two ends encrypt their data (`circuit.py`). Each relayed frame is in
this node's ledger as `relayed`, like all frames that leave.

A peer behind a proxy cannot dial most peers. For such a peer the relay opens the second stream itself, and only to a
peer that it is connected to. So no request makes it dial an address.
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
"""Streams that one peer may park. The peer parks the next one as soon as one is used."""
MAX_JOINED_PER_PEER = 8
MAX_JOINED = 64
MAX_JOINED_OBSERVERS = 16
"""Among `MAX_JOINED`, for observers."""
_FREE_LIMIT_S = 0.5
"""How long a request waits for a peer's next parked stream. Requests of observers do not wait."""
MAX_FORWARDED = 1024
MAX_FORWARDED_OF_A_PEER = 96
"""A peer has a stream to each owner of its group, which has up to 64 peers."""
MAX_FORWARDED_TO_A_PEER = 64
"""Half of the streams that the peer takes from this node, so that this node's own find room."""
FORWARDED_PATIENCE_S = 1800.0
"""An owner may hold a sender back while it waits for a slow peer. The two ends have their own, shorter limits."""

Request = wire.Park | wire.RelayTo | wire.ForwardTo | wire.ForwardFrom


class Forwarder(Protocol):
    """A peer's own streams, as far as forwarding needs them."""

    async def forward(self, asker: PeerId, request: wire.ForwardTo) -> AuditedStream:
        """A stream on which the wanted peer expects the asker. Raises StreamLostError."""
        ...

    async def answer(self, stream: AuditedStream, peer: PeerId) -> None:
        """Serves `peer` at the other end of a relay's stream."""
        ...


@dataclass(eq=False)
class _Parked:
    stream: AuditedStream
    other: AuditedStream | None = None
    """The stream that is joined to this one, if there is one."""


@dataclass(frozen=True)
class _Forwarded:
    asker: PeerId
    peer: PeerId
    is_observer: bool


class Relay:
    """One node's relay."""

    def __init__(self, ends: Forwarder | None = None) -> None:
        """Without `ends` the node forwards nothing."""
        self._forwarder = ends
        self._forwarded: list[_Forwarded] = []
        self._parked: dict[PeerId, list[_Parked]] = defaultdict(list)
        self._joined: Counter[PeerId] = Counter()
        """Number of relayed streams, by the peer that asked for them."""
        self._present: Counter[PeerId] = Counter()
        """Number of parked or joined streams of each peer."""
        self._parked_signal = Signal()
        self._observing = 0
        """Number of relayed streams that observers asked for."""

    async def attend(self, stream: AuditedStream, request: Request, *, is_observer: bool = False) -> None:
        """Serves one stream of an admitted peer or observer to its end. Raises ProtocolError or StreamLostError."""
        match request:
            case wire.Park():
                await self._park(stream)
            case wire.RelayTo(peer):
                await self._join(stream, peer, is_observer)
            case _ if self._forwarder is None:
                await stream.send(wire.Refusal("not_here", "this node is no peer, and forwards nothing"))
            case _ if stream.is_relayed:  # the ends would not know the first relay's region
                raise ProtocolError("a forwarded stream inside a relayed one")
            case wire.ForwardTo():
                await self._forward(stream, request, self._forwarder, is_observer)
            case wire.ForwardFrom(peer):
                stream.patience_s = FORWARDED_PATIENCE_S
                await self._forwarder.answer(stream, peer)

    async def _forward(
        self, stream: AuditedStream, request: wire.ForwardTo, ends: Forwarder, is_observer: bool
    ) -> None:
        this = _Forwarded(stream.remote, request.peer, is_observer)
        if (
            len(self._forwarded) >= MAX_FORWARDED
            or self._forwarded.count(this) >= MAX_JOINED_PER_PEER
            or sum(this.asker == each.asker for each in self._forwarded) >= MAX_FORWARDED_OF_A_PEER
            or sum(this.peer == each.peer for each in self._forwarded) >= MAX_FORWARDED_TO_A_PEER
            or (is_observer and sum(each.is_observer for each in self._forwarded) >= MAX_JOINED_OBSERVERS)
        ):
            await stream.send(wire.Refusal("busy", "this relay has too many streams already"))
            return
        self._forwarded.append(this)
        try:
            try:
                onward = await ends.forward(this.asker, request)
            except StreamLostError:
                await stream.send(wire.Refusal("not_here", "that peer is not connected to this relay"))
                return
            stream.patience_s = onward.patience_s = FORWARDED_PATIENCE_S
            with closing(onward):
                await first_of(_copy(stream, onward), _copy(onward, stream))
        finally:
            self._forwarded.remove(this)

    async def _park(self, stream: AuditedStream) -> None:
        mine = self._parked[stream.remote]
        if len(mine) >= MAX_PARKED:
            raise ProtocolError(f"more than {MAX_PARKED} parked streams")
        parked = _Parked(stream)
        mine.append(parked)
        self._present[stream.remote] += 1
        self._parked_signal.fire()
        try:
            while True:
                data = await stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
                if parked.other is None:
                    raise ProtocolError("words for nobody on a parked stream")
                await parked.other.send(data)
        finally:
            self._present[stream.remote] -= 1
            if not self._present[stream.remote]:
                del self._present[stream.remote]
            if parked in mine:
                mine.remove(parked)
            if not mine and self._parked.get(stream.remote) is mine:
                del self._parked[stream.remote]
            if parked.other is not None:
                parked.other.close()

    async def _join(self, stream: AuditedStream, peer: PeerId, is_observer: bool) -> None:
        asker = stream.remote
        is_full = self._joined[asker] >= MAX_JOINED_PER_PEER or self._joined.total() >= MAX_JOINED
        if is_full or (is_observer and self._observing >= MAX_JOINED_OBSERVERS):
            await stream.send(wire.Refusal("busy", "this relay has too many streams already"))
            return
        # Counted before any wait, or requests that come together would all pass the limits.
        self._joined[asker] += 1
        self._observing += is_observer
        try:
            await self._pass_to_parked(stream, peer, 0.0 if is_observer else _FREE_LIMIT_S)
        finally:
            self._observing -= is_observer
            self._joined -= Counter([asker])

    async def _pass_to_parked(self, stream: AuditedStream, peer: PeerId, wait_s: float) -> None:
        until_s = monotonic_s() + wait_s
        while self._present[peer] and not self._parked.get(peer) and (left_s := until_s - monotonic_s()) > 0:
            await self._parked_signal.wait_within(left_s)
        while self._parked.get(peer):
            parked = self._parked[peer].pop()
            parked.other = stream
            with suppress(StreamLostError):  # a stream that is gone is skipped
                await parked.stream.send(wire.RelayFrom(stream.remote))
                break
        else:
            await stream.send(wire.Refusal("not_here", f"{peer} has parked no stream here"))
            return
        try:
            while True:
                await parked.stream.send(await stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES))
        finally:
            parked.stream.close()


async def _copy(source: AuditedStream, target: AuditedStream) -> None:
    """Copies frames until the source ends, which raises StreamLostError."""
    while True:
        data = await source.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
        try:
            await target.send(data)
        except StreamLostError:
            await asyncio.sleep(FORWARDED_PATIENCE_S)  # the other direction ends both, after the target's last frames
            raise
