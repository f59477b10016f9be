"""Keeps a round's long messages by their digests, so that peers can pass them on to each other.

A leader with many followers sends most of them only a message's digest and a list of *holders*, the peers to fetch it
from (`broadcast.py`). The holders form a tree, and need not be trusted, because the digest shows any change.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import blake3

from swarm import events
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal
from swarm.net.transport import StreamLostError

_CACHED_FRAMES = 8
"""A round has up to five long messages: roster, candidate, proposal, certificate and record."""
_CACHED_BYTES = 2 * wire.MAX_CONTROL_BYTES
_MIN_PATIENCE_S = 10.0
_MIN_WAIT_S = 0.05
"""Another peer chooses how long to wait for each holder. With almost no wait, a fetch would occupy the processor."""


@dataclass
class CachedFrame:
    """An encoded message that this peer serves to others."""

    data: bytes
    digest: bytes
    max_copies: float = math.inf
    """To how many different peers it is served. A leader limits this to protect its uplink."""
    recipients: set[PeerId] = field(default_factory=set[PeerId])
    """The peers that have received a copy."""


class FrameCache:
    """Caches the latest long messages by digest, serves them to peers that ask, and fetches them from others."""

    def __init__(self, caller: Caller, sink: events.Sink) -> None:
        self._caller = caller
        self._sink = sink
        self._frames: dict[bytes, CachedFrame] = {}
        """The cached messages, with the least recently stored first."""
        self._changed = Signal()
        self._fetching = Counter[bytes]()

    def put(self, data: bytes) -> CachedFrame:
        """Cache a message as the newest one, and evict the oldest ones if the cache is full."""
        digest = blake3.blake3(data).digest()
        cached = self._frames.pop(digest, None)
        if cached is None:
            cached = CachedFrame(data, digest)
        self._frames[digest] = cached

        while self._is_overfull():
            oldest = next(iter(self._frames))
            del self._frames[oldest]
        self._changed.fire()
        return cached

    def _is_overfull(self) -> bool:
        size_bytes = sum(len(frame.data) for frame in self._frames.values())
        return len(self._frames) > _CACHED_FRAMES or size_bytes > _CACHED_BYTES

    async def serve(self, stream: AuditedStream, digest: bytes, wait_s: float) -> None:
        """Answer `GetPassed`. Children ask before their parent has the message, so wait up to `wait_s` for it."""
        await self._until_cached(digest, wait_s)
        cached = self._frames.get(digest)
        if cached is None or len(cached.recipients | {stream.remote}) > cached.max_copies:
            await stream.send(wire.Missing())
            return
        cached.recipients.add(stream.remote)
        await stream.send(wire.PassedIs(cached.data))

    async def fetch(self, digest: bytes, max_bytes: int, holders: Sequence[PeerId], wait_s: float) -> bytes | None:
        """Fetch and cache the message with this digest. Return None if no holder supplies it.

        The next holder is asked as soon as one fails, or after `wait_s`. Earlier requests stay open meanwhile.
        """
        wait_s = max(wait_s, _MIN_WAIT_S)
        # Give a running fetch a head start, but do not wait for its end, because it may have only bad holders.
        if self._fetching[digest]:
            await self._until_cached(digest, wait_s)

        unasked = list(holders)
        requests = set[asyncio.Task[None]]()
        until_s = monotonic_s() + max(_MIN_PATIENCE_S, (len(holders) + 2) * wait_s)
        self._fetching[digest] += 1
        try:
            while digest not in self._frames and (unasked or requests):
                left_s = until_s - monotonic_s()
                if left_s <= 0:
                    break
                if unasked:
                    requests.add(asyncio.create_task(self._ask(unasked.pop(0), digest, max_bytes, left_s)))
                done, requests = await asyncio.wait(requests, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            self._fetching -= Counter([digest])  # unlike `-= 1`, this removes the key at zero
            for task in requests:
                task.cancel()

        cached = self._frames.get(digest)
        return None if cached is None else cached.data

    async def _until_cached(self, digest: bytes, limit_s: float) -> None:
        until_s = monotonic_s() + limit_s
        while digest not in self._frames:
            if not await self._changed.wait_within(until_s - monotonic_s()):
                return

    async def _ask(self, holder: PeerId, digest: bytes, max_bytes: int, limit_s: float) -> None:
        """Ask one holder for a message, and cache the answer if it has the right digest."""
        expected = wire.PassedIs | wire.Missing
        try:
            answer = await self._caller.ask(holder, wire.GetPassed(digest), expected, max_bytes + wire.KIB, limit_s)
        except StreamLostError, ProtocolError:
            return
        if isinstance(answer, wire.Missing):
            return
        if blake3.blake3(answer.data).digest() == digest:
            self.put(answer.data)
        else:
            self._sink(events.FrameRefused(peer=holder, reason="it passed on other bytes than were asked for"))
