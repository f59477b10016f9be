"""Fetches the results of one round, which are the encoded means of its chunks, from peers that hold them.

The first holder is asked for all chunks, starting at the front, which for small results is all that it takes. If it has
not finished after a second, other holders help with batches from the back. A holder that fails is replaced by the next.
"""

import asyncio
import math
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
"""The number of helping holders, because a home link receives about five times as fast as it sends."""
_BATCHES = 24
"""Each helper asks for one of this many equal shares of the chunks at a time."""
_MAX_HOLDERS_PER_CHUNK = 3
"""The most holders that are asked for the same chunk at a time."""
MAX_ASKED = 8_192
"""The most chunks in one request. Their numbers take 40 KiB of the 64 KiB that a request may have."""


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
    """Return the encoded results of some chunks of a value, by chunk, as far as `holders` supply them.

    Earlier holders are preferred. A holder may be slow as long as it does not stall, because often no other peer has
    the results.

    Args:
        digest: The value's digest.
        check: Receives each result and its number of elements, and raises ProtocolError if no peer may vote for it.
        hold: Stores each result as it arrives, and returns the buffer to keep (`Archive.hold`).
    """

    def request(holder: PeerId, wanted: Sequence[int]) -> AsyncGenerator[tuple[int, bytes | None]]:
        return request_results(run, caller, holder, value, digest, wanted, check)

    others = [holder for holder in dict.fromkeys(holders) if holder != caller.peer_id]
    fetch = _ResultFetch(others, chunks, request, hold)
    if chunks and others:
        await first_of(fetch.complete.wait(), fetch.ask_all())
    return fetch.results


@dataclass(eq=False)
class _ResultFetch:
    """The shared state of the workers that fetch one round's results. Each worker talks to one holder at a time."""

    unasked: list[PeerId]
    chunks: Sequence[int]
    request: Callable[[PeerId, Sequence[int]], AsyncGenerator[tuple[int, bytes | None]]]
    hold: Callable[[bytes], Buffer]

    def __post_init__(self) -> None:
        self._lacking: list[PeerId] = []
        """The holders that answered, but had none of the missing chunks."""
        self._pending = Counter[int]()
        """For each chunk, the number of holders that are being asked for it."""
        self._changed = Signal()
        self.complete = Signal()
        self.results: dict[int, Buffer] = {}

    async def ask_all(self) -> None:
        """Run the first worker, and add helpers if it takes long."""
        first_is_done = asyncio.Event()

        async def run_first() -> None:
            await self._work(len(self.chunks), self.chunks)
            first_is_done.set()

        async def run_helpers() -> None:
            pause_s = _HEAD_START_S
            while self.unasked and not first_is_done.is_set():
                if await set_within(first_is_done, pause_s):
                    return
                batch_size = math.ceil(len(self.chunks) / _BATCHES)
                await all_of(*(self._work(batch_size, self.chunks[::-1]) for _ in range(_HELPERS)))

                # Ask these again later. A peer offers a proposal's results only after checking them, which takes time.
                self.unasked += self._lacking
                self._lacking = []
                pause_s *= 2

        await all_of(run_first(), run_helpers())

    async def _work(self, batch_size: int, order: Sequence[int]) -> None:
        while self.unasked:
            await self._fetch_from(self.unasked.pop(0), batch_size, order)

    async def _fetch_from(self, holder: PeerId, batch_size: int, order: Sequence[int]) -> None:
        """Request batches from one holder until it fails, or has none of the missing chunks."""
        answered = set[int]()
        while True:
            missing = [chunk for chunk in order if chunk not in self.results and chunk not in answered]
            if not missing:
                self._lacking.append(holder)
                return

            # Prefer the chunks that the fewest other holders are being asked for.
            available = [chunk for chunk in missing if self._pending[chunk] < _MAX_HOLDERS_PER_CHUNK]
            wanted = sorted(available, key=self._pending.__getitem__)[:batch_size]
            if not wanted:
                await self._changed.wait()
                continue

            self._pending.update(wanted)
            async with aclosing(self.request(holder, wanted)) as answers:
                async for chunk, data in answers:
                    answered.add(chunk)
                    if data is None:
                        # The holder probably lacks the whole round, which one request for everything will show.
                        batch_size = len(order)
                        continue
                    self.results[chunk] = self.hold(data)
                    if len(self.results) == len(order):
                        self.complete.fire()
            self._pending.subtract(wanted)
            self._changed.fire()

            has_failed = not answered.issuperset(wanted)
            if has_failed:
                return


async def request_results(
    run: Run,
    caller: Caller,
    source: PeerId,
    value: Value,
    digest: bytes,
    chunks: Sequence[int],
    check: Callable[[Buffer, int], None] | None,
) -> AsyncGenerator[tuple[int, bytes | None]]:
    """Yield each chunk with its encoded result from one source, or with None if the source lacks it.

    Every result has the digest and the contributors that the value names, can be decoded, and has passed `check`. If
    the source fails or sends anything else, the generator simply ends early.
    """
    run = run.of_round(value.round)
    limit_bytes = run.encoded_bytes(0) + wire.MAX_CHUNK_OVERHEAD_BYTES
    with suppress(StreamLostError, ProtocolError, TimeoutError):
        for start in range(0, len(chunks), MAX_ASKED):
            batch = tuple(chunks[start : start + MAX_ASKED])
            stream = await caller.open_bulk(source, wire.GetResults(value.round, digest, batch), _STALL_LIMIT_S)
            with closing(stream):
                for chunk in batch:
                    async with asyncio.timeout(_STALL_LIMIT_S + run.chunk_transfer_s):
                        answer = await stream.receive(wire.ChunkResult | wire.Missing, limit_bytes)
                    if isinstance(answer, wire.Missing):
                        yield chunk, None
                        continue
                    if result_digest(answer.contributors, answer.data) != value.chunk_digests[chunk]:
                        return
                    if answer.contributors != value.contributors[chunk]:
                        return
                    run.result_codec.check(answer.data, run.grid.length(chunk))
                    if check is not None:
                        check(answer.data, run.grid.length(chunk))
                    yield chunk, bytes(answer.data)
