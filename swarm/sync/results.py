"""Fetches the results of one round from several peers that hold them.

The first holder is asked for all chunks, from the front. Small results need no more than that one request. After a
second, other holders help with batches from the back. A holder that fails makes way for the next one.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass

from swarm.chain.records import Value
from swarm.chain.roster import result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, all_of, first_of, set_within
from swarm.net.transport import StreamLostError
from swarm.vector.grid import Buffer

_STALL_LIMIT_S = 10.0
_HEAD_START_S = 1.0
_HELPERS = 5
"""A home link receives about five times as fast as it sends."""
_BATCHES = 24
_MAX_HOLDERS_PER_CHUNK = 3
"""Holders that one chunk is asked from at a time."""
MAX_ASKED = 8_192
"""Chunks in one request: their numbers take 40 KiB of the 64 that a request may have."""


async def fetch_results(
    run: Run,
    caller: Caller,
    holders: Iterable[PeerId],
    value: Value,
    digest: bytes,
    chunks: Sequence[int],
    *,
    check: Callable[[Buffer, int], None] | None = None,
    hold: Callable[[bytes], Buffer] = bytes,
) -> dict[int, Buffer]:
    """The encoded results of some chunks of a value, as far as `holders` give them. The first holders are preferred.

    A holder may be slow as long as it does not stall, since often no other peer has the results.

    Args:
        check: gets a result and its number of elements; raises ProtocolError if no peer may vote for it.
        hold: gives each result its place when it arrives (`Archive.hold`).
    """
    others = [holder for holder in dict.fromkeys(holders) if holder != caller.peer_id]
    fetch = _Fetch(
        others, chunks, lambda holder, some: request_results(run, caller, holder, value, digest, some, check), hold
    )
    if chunks and others:
        await first_of(fetch.complete.wait(), fetch.ask_all())
    return fetch.found


@dataclass(eq=False)
class _Fetch:
    unasked: list[PeerId]
    chunks: Sequence[int]
    ask: Callable[[PeerId, Sequence[int]], AsyncGenerator[tuple[int, bytes | None]]]
    hold: Callable[[bytes], Buffer]

    def __post_init__(self) -> None:
        self._lacking: list[PeerId] = []
        self._owing = Counter[int]()
        self._changed = Signal()
        self.complete = Signal()
        self.found: dict[int, Buffer] = {}

    async def ask_all(self) -> None:
        first_ends = asyncio.Event()

        async def begin() -> None:
            await self._work(len(self.chunks), self.chunks)
            first_ends.set()

        async def help_later() -> None:
            pause_s = _HEAD_START_S
            while self.unasked and not first_ends.is_set() and not await set_within(first_ends, pause_s):
                batch = -(-len(self.chunks) // _BATCHES)
                await all_of(*(self._work(batch, self.chunks[::-1]) for _ in range(_HELPERS)))
                # A peer gives the results of a proposal only once it has checked them, which takes seconds.
                self.unasked += self._lacking
                self._lacking, pause_s = [], 2 * pause_s

        await all_of(begin(), help_later())

    async def _work(self, batch: int, order: Sequence[int]) -> None:
        while self.unasked:
            await self._fetch_from(self.unasked.pop(0), batch, order)

    async def _fetch_from(self, holder: PeerId, batch: int, order: Sequence[int]) -> None:
        """Asks one holder until it fails, or has none of the missing chunks."""
        answered = set[int]()
        while missing := [chunk for chunk in order if chunk not in self.found and chunk not in answered]:
            free = [chunk for chunk in missing if self._owing[chunk] < _MAX_HOLDERS_PER_CHUNK]
            wanted = sorted(free, key=self._owing.__getitem__)[:batch]
            if not wanted:
                await self._changed.wait()
                continue
            self._owing.update(wanted)
            async with aclosing(self.ask(holder, wanted)) as answers:
                async for chunk, data in answers:
                    answered.add(chunk)
                    if data is None:
                        batch = len(order)  # it probably lacks the whole round, and one more request shows that
                        continue
                    self.found[chunk] = self.hold(data)
                    if len(self.found) == len(order):
                        self.complete.fire()
            self._owing.subtract(wanted)
            self._changed.fire()
            if not answered.issuperset(wanted):
                return
        self._lacking.append(holder)


async def request_results(
    run: Run,
    caller: Caller,
    donor: PeerId,
    value: Value,
    digest: bytes,
    chunks: Sequence[int],
    check: Callable[[Buffer, int], None] | None,
) -> AsyncGenerator[tuple[int, bytes | None]]:
    """Yields chunks of a value with their encoded results, or with None if the donor lacks them. Ends if it fails.

    Each result has the digest that the value names, can be decoded, and has passed `check`.
    """
    run = run.of_round(value.round)
    limit_bytes = run.encoded_bytes(0) + wire.MAX_CHUNK_OVERHEAD_BYTES
    with suppress(StreamLostError, ProtocolError, TimeoutError):
        for start in range(0, len(chunks), MAX_ASKED):
            batch = tuple(chunks[start : start + MAX_ASKED])
            stream = await caller.open_bulk(donor, wire.GetResults(value.round, digest, batch), _STALL_LIMIT_S)
            with closing(stream):
                for chunk in batch:
                    async with asyncio.timeout(_STALL_LIMIT_S + run.chunk_s):
                        answer = await stream.receive(wire.ChunkResult | wire.Missing, limit_bytes)
                    if isinstance(answer, wire.Missing):
                        yield chunk, None
                        continue
                    if result_digest(answer.contributors, answer.data) != value.chunk_digests[chunk]:
                        return
                    run.result_codec.check(answer.data, run.grid.length(chunk))
                    if check is not None:
                        check(answer.data, run.grid.length(chunk))
                    yield chunk, bytes(answer.data)
