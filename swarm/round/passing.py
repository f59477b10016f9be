"""Holds the last long frames by their digests, gives them to peers that ask, and fetches them from others.

A digest names the bytes, so a holder needs no trust.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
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

_HELD = 8
"""A round has up to five: roster, candidate, proposal, certificate and record."""
_HELD_BYTES = 2 * wire.MAX_CONTROL_BYTES
_LEAST_PATIENCE_S = 10.0


@dataclass
class Held:
    data: bytes
    digest: bytes
    most_copies: float = math.inf
    given: set[PeerId] = field(default_factory=set[PeerId])
    """The peers that have got a copy."""


class Passing:
    def __init__(self, caller: Caller, sink: Callable[[events.AnyEvent], None]) -> None:
        self._caller = caller
        self._sink = sink
        self._held: dict[bytes, Held] = {}
        self._changed = Signal()
        self._fetching = Counter[bytes]()

    def hold(self, data: bytes) -> Held:
        digest = blake3.blake3(data).digest()
        held = self._held[digest] = self._held.pop(digest, None) or Held(data, digest)
        while len(self._held) > _HELD or sum(len(each.data) for each in self._held.values()) > _HELD_BYTES:
            del self._held[next(iter(self._held))]
        self._changed.fire()
        return held

    async def give(self, stream: AuditedStream, digest: bytes, wait_s: float) -> None:
        """Answers `GetPassed`. Children ask before their parent has the frame, so it waits up to `wait_s` for that."""
        await self._until_held(digest, wait_s)
        held = self._held.get(digest)
        if held is None or len(held.given | {stream.remote}) > held.most_copies:
            await stream.send(wire.Missing())
            return
        held.given.add(stream.remote)
        await stream.send(wire.PassedIs(held.data))

    async def fetch(self, digest: bytes, max_bytes: int, holders: Sequence[PeerId], wait_s: float) -> bytes | None:
        """The bytes with this digest, which are held from then on; None if no holder gives them.

        The next holder is asked when one fails, or after `wait_s`. Earlier ones may still answer then.
        """
        if self._fetching[digest]:
            await self._until_held(digest, wait_s)  # not to its end: that fetch may ask bad holders only
        unasked, asking = list(holders), set[asyncio.Task[None]]()
        until_s = monotonic_s() + max(_LEAST_PATIENCE_S, (len(holders) + 2) * wait_s)
        self._fetching[digest] += 1
        try:
            while digest not in self._held and (unasked or asking) and (left_s := until_s - monotonic_s()) > 0:
                if unasked:
                    asking.add(asyncio.create_task(self._ask(unasked.pop(0), digest, max_bytes, left_s)))
                done, asking = await asyncio.wait(asking, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            self._fetching -= Counter([digest])
            for task in asking:
                task.cancel()
        held = self._held.get(digest)
        return None if held is None else held.data

    async def _until_held(self, digest: bytes, limit_s: float) -> None:
        until_s = monotonic_s() + limit_s
        while digest not in self._held and await self._changed.wait_within(until_s - monotonic_s()):
            pass

    async def _ask(self, holder: PeerId, digest: bytes, max_bytes: int, limit_s: float) -> None:
        expected, limit_bytes = wire.PassedIs | wire.Missing, max_bytes + wire.KIB
        try:
            answer = await self._caller.ask(holder, wire.GetPassed(digest), expected, limit_bytes, limit_s)
        except (StreamLostError, ProtocolError):
            return
        if isinstance(answer, wire.Missing):
            return
        if blake3.blake3(answer.data).digest() == digest:
            self.hold(answer.data)
        else:
            self._sink(events.FrameRefused(peer=holder, reason="it passed on other bytes than were asked for"))
