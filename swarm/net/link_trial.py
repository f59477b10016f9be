"""Measures a newcomer's link before a run relies on it: the newcomer and a node exchange a few megabytes at most.

The newcomer first sends loads, and then asks for loads, each larger than the one before, until one takes long enough to
be timed. A node never sends more than it has received, and tries one link at a time. The loads are zeros, and are in
the ledger like all frames.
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
"""A load that takes longer than this measures the link. After a faster one a larger load follows."""
_OPEN_LIMIT_S = 3.0
_LOAD_LIMIT_S = 4.0
_SERVE_LIMIT_S = 15.0
_MOST_BYTES = 2 * sum(LOADS_BYTES)
"""The most bytes from a newcomer on one stream."""


@dataclass(frozen=True)
class Carried:
    """Bits per second of a newcomer's link, as measured with one node."""

    up_bps: float
    down_bps: float


async def try_link(caller: Caller, peer: PeerId) -> Carried | None:
    """Times a few loads to `peer` and back; None if it does not answer them, being busy or of an older release."""
    with (
        suppress(StreamLostError, ProtocolError),
        closing(await caller.open(peer, wire.TryLink(), _OPEN_LIMIT_S)) as stream,
    ):
        if (distance_s := await _exchange(stream, 1, 1)) is not None:
            return Carried(*[await _rate_bps(stream, distance_s, is_up=is_up) for is_up in (True, False)])
    return None


async def _rate_bps(stream: AuditedStream, distance_s: float, *, is_up: bool) -> float:
    """Bits per second of the largest load that came in time. If even the first one was late, an upper limit."""
    rate_bps = 0.0
    for size in LOADS_BYTES:
        took_s = await _exchange(stream, *((size, 1) if is_up else (1, size)))
        if took_s is None:
            return rate_bps or 8 * size / _LOAD_LIMIT_S
        rate_bps = 8 * size / max(took_s - distance_s, took_s / 10, 1e-6)
        if took_s > _LONG_ENOUGH_S:
            break
    return rate_bps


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
                    if load.wanted < 0 or sent > received or received > _MOST_BYTES:
                        raise ProtocolError("a link is tried with a few megabytes, and as many come back as were sent")
                    await stream.send(wire.Load(memoryview(bytes(load.wanted)), 0))
        finally:
            self._is_busy = False
