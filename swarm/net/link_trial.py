"""Measures a newcomer's link before a run relies on it: the newcomer and a node exchange a few megabytes at most.

The newcomer first sends loads, and then asks for loads, each larger than the one before, until one takes long enough to
be timed. A node never sends more than it has received, and tries one link at a time. The loads are zeros, and are in
the ledger like all frames. They take a lane, as rounds do: on a lossy link libp2p carries far less.
"""

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError

LOADS_BYTES = (16 * wire.KIB, 64 * wire.KIB, 256 * wire.KIB, 1024 * wire.KIB, 2048 * wire.KIB, 2048 * wire.KIB)
"""Sizes of the loads each way, in order."""
_LONG_ENOUGH_S, _LONG_ENOUGH_TRIPS = 0.4, 12
"""A load that takes longer than both measures the link. A faster one shows only slow start, or one lost packet."""
_OPEN_LIMIT_S = 6.0
_LOAD_LIMIT_S = 8.0
_SERVE_LIMIT_S = 25.0
_MAX_BYTES = 2 * sum(LOADS_BYTES)
"""The most bytes from a newcomer on one stream."""


@dataclass(frozen=True)
class LinkRates:
    """Bits per second of a newcomer's link, as measured with one node."""

    up_bps: float
    down_bps: float


async def try_link(caller: Caller, peer: PeerId) -> LinkRates | None:
    """Times a few loads to `peer` and back; None if it does not answer them, being busy or of an older release."""
    with (
        suppress(StreamLostError, ProtocolError),
        closing(await caller.open_bulk(peer, wire.TryLink(), _OPEN_LIMIT_S)) as stream,
    ):
        if (distance_s := await _exchange(stream, 1, 1)) is not None:
            up_bps = await _rates_bps(stream, distance_s, LOADS_BYTES, is_up=True)
            down_bps = await _rates_bps(stream, distance_s, LOADS_BYTES[: len(up_bps)], is_up=False)
            return LinkRates(up_bps[-1], down_bps[-1])
    return None


async def _rates_bps(stream: AuditedStream, distance_s: float, sizes: tuple[int, ...], *, is_up: bool) -> list[float]:
    """Bits per second of each load that came in time. If even the first one was late, an upper limit."""
    rates_bps: list[float] = []
    for size in sizes:
        took_s = await _exchange(stream, *((size, 1) if is_up else (1, size)))
        if took_s is None:
            return rates_bps or [8 * size / _LOAD_LIMIT_S]
        rates_bps.append(8 * size / max(took_s - distance_s, took_s / 10, 1e-6))
        if took_s > max(_LONG_ENOUGH_S, min(_LONG_ENOUGH_TRIPS * distance_s, _LOAD_LIMIT_S / 4)):
            break
    return rates_bps


async def _exchange(stream: AuditedStream, up_bytes: int, down_bytes: int) -> float | None:
    """Seconds from the first byte sent to the last one received; None after the limit."""
    began_s = monotonic_s()
    with suppress(TimeoutError):
        async with asyncio.timeout(_LOAD_LIMIT_S):
            await stream.send(wire.Load(memoryview(bytes(up_bytes)), down_bytes))
            answer = await stream.receive(wire.Load | wire.Refusal, down_bytes + wire.MAX_CHUNK_OVERHEAD_BYTES)
            if isinstance(answer, wire.Refusal) or len(answer.data) != down_bytes:
                raise ProtocolError("the link is not tried here now")
            return monotonic_s() - began_s
    return None


class LinkTrials:
    """A node's side: one newcomer at a time, for some seconds."""

    def __init__(self) -> None:
        self._is_busy = False

    async def serve(self, stream: AuditedStream) -> None:
        """Answers loads until the newcomer closes the stream. Raises ProtocolError for too many bytes."""
        if self._is_busy:
            await stream.send(wire.Refusal("busy", "another link is being tried"))
            return
        self._is_busy = True
        try:
            async with asyncio.timeout(_SERVE_LIMIT_S):
                received = sent = 0
                while True:
                    load = await stream.receive(wire.Load, max(LOADS_BYTES) + wire.MAX_CHUNK_OVERHEAD_BYTES)
                    received += len(load.data)
                    sent += load.wanted
                    if load.wanted < 0 or sent > received or received > _MAX_BYTES:
                        raise ProtocolError("a link is tried with a few megabytes, and as many come back as were sent")
                    await stream.send(wire.Load(memoryview(bytes(load.wanted)), 0))
        finally:
            self._is_busy = False
