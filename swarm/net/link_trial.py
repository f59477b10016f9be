"""Measures a newcomer's link before a run relies on it, by exchanging a few megabytes with a node.

The newcomer sends payloads (*loads*) of increasing size until one takes long enough to be timed, and then requests
loads in the same way. Strangers may do this, so a node never sends more than it has received, and serves one newcomer
at a time.

The loads are zeros, and enter the ledger like any other message. They use a direct TCP connection (a lane) as rounds
do, because libp2p would carry far less on a lossy link.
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
_LONG_ENOUGH_S = 0.4
_LONG_ENOUGH_TRIPS = 12
"""A load must take longer than this many round trips, and than `_LONG_ENOUGH_S`. A quicker one would measure only TCP's
slow start, or one lost packet."""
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
    """Measure the link to `peer`, or return None if the peer is busy, too old to support this, or does not answer."""
    with (
        suppress(StreamLostError, ProtocolError),
        closing(await caller.open_bulk(peer, wire.TryLink(), _OPEN_LIMIT_S)) as stream,
    ):
        round_trip_s = await _time_exchange(stream, up_bytes=1, down_bytes=1)
        if round_trip_s is not None:
            up_bps = await _measure_rates(stream, round_trip_s, LOADS_BYTES, is_up=True)
            # The node sends back no more than it has received.
            down_sizes = LOADS_BYTES[: len(up_bps)]
            down_bps = await _measure_rates(stream, round_trip_s, down_sizes, is_up=False)
            return LinkRates(up_bps[-1], down_bps[-1])
    return None


async def _measure_rates(
    stream: AuditedStream, round_trip_s: float, sizes: tuple[int, ...], *, is_up: bool
) -> list[float]:
    """Return the bits per second of each load that arrived in time, or an upper bound if not even the first one did."""
    long_enough_s = max(_LONG_ENOUGH_S, min(_LONG_ENOUGH_TRIPS * round_trip_s, _LOAD_LIMIT_S / 4))
    rates_bps: list[float] = []
    for size_bytes in sizes:
        if is_up:
            took_s = await _time_exchange(stream, up_bytes=size_bytes, down_bytes=1)
        else:
            took_s = await _time_exchange(stream, up_bytes=1, down_bytes=size_bytes)
        if took_s is None:
            return rates_bps or [8 * size_bytes / _LOAD_LIMIT_S]

        # Subtract the latency, but never so much that jitter could make the rate absurdly high.
        transfer_s = max(took_s - round_trip_s, took_s / 10, 1e-6)
        rates_bps.append(8 * size_bytes / transfer_s)
        if took_s > long_enough_s:
            break
    return rates_bps


async def _time_exchange(stream: AuditedStream, up_bytes: int, down_bytes: int) -> float | None:
    """Send one load and receive one, and return the seconds that this took, or None if it timed out."""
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
    """The node's side of link measurements. It serves one newcomer at a time, and each only briefly."""

    def __init__(self) -> None:
        self._is_busy = False

    async def serve(self, stream: AuditedStream) -> None:
        """Answer loads until the newcomer closes the stream. Raises ProtocolError if it sends or wants too much."""
        if self._is_busy:
            await stream.send(wire.Refusal("busy", "another link is being tried"))
            return

        self._is_busy = True
        try:
            async with asyncio.timeout(_SERVE_LIMIT_S):
                received_bytes = 0
                sent_bytes = 0
                while True:
                    load = await stream.receive(wire.Load, max(LOADS_BYTES) + wire.MAX_CHUNK_OVERHEAD_BYTES)
                    received_bytes += len(load.data)
                    sent_bytes += load.wanted
                    if load.wanted < 0 or sent_bytes > received_bytes or received_bytes > _MAX_BYTES:
                        raise ProtocolError("a link is tried with a few megabytes, and as many come back as were sent")
                    await stream.send(wire.Load(memoryview(bytes(load.wanted)), 0))
        finally:
            self._is_busy = False
