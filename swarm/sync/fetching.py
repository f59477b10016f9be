"""Fetches the records after a verified point, or the results of a round, from one donor.

If the donor fails, everything verified so far is kept, and the caller goes on with another donor.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided, Value
from swarm.chain.roster import result_digest
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sync.donor import MAX_RECORDS_PER_REQUEST
from swarm.vector.bounds import Buffer

_ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 10.0
MOST_ASKED = 8_192
"""Chunks in one request: their numbers take 40 KiB of the 64 that a request may have."""
DONOR_LIMIT_S = 60.0
RECORD_S = 2.0
"""A donor has `DONOR_LIMIT_S` for its records, and this much more for each. So only one that trickles them is left."""


async def fetch_records(
    run: Run, caller: Caller, donor: PeerId, mark: ChainPosition, until: int = wire.MAX_ROUND
) -> tuple[list[Decided], str]:
    """The donor's records after `mark` up to round `until`, and the fault that ended the fetch early, if any."""
    found: list[Decided] = []

    async def take(decided: Decided) -> None:
        found.append(decided)

    return found, await take_records(run, caller, donor, mark, take, until)


async def take_records(
    run: Run,
    caller: Caller,
    donor: PeerId,
    mark: ChainPosition,
    take: Callable[[Decided], Awaitable[None]],
    until: int = wire.MAX_ROUND,
) -> str:
    """As `fetch_records`, but hands each verified record to `take`, and returns only the fault."""
    until_s = monotonic_s() + DONOR_LIMIT_S
    while True:
        before = mark.round
        try:
            stream = await caller.open(donor, wire.GetRecords(mark.round + 1), _ASK_LIMIT_S)
        except StreamLostError:
            return ""  # a lost donor is no fault of its records
        try:
            while True:
                async with asyncio.timeout(max(0.0, min(STALL_LIMIT_S, until_s - monotonic_s()))):
                    answer = await stream.receive(wire.RecordIs | wire.Missing | wire.Refusal, wire.MAX_CONTROL_BYTES)
                if isinstance(answer, wire.Refusal):
                    return answer.reason
                if isinstance(answer, wire.Missing):
                    break
                decided = mark.verify(run, answer.record)
                await take(decided)
                mark, until_s = ChainPosition.after(run, decided), until_s + RECORD_S
                if mark.round >= until:
                    return ""
        except TimeoutError:
            return "then it stalled"
        except (StreamLostError, ProtocolError) as error:
            return str(error)
        finally:
            stream.close()
        if mark.round - before < MAX_RECORDS_PER_REQUEST:
            return ""


async def results_from(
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
    for start in range(0, len(chunks), MOST_ASKED):
        batch = tuple(chunks[start : start + MOST_ASKED])
        try:
            stream = await caller.open_bulk(donor, wire.GetResults(value.round, digest, batch), STALL_LIMIT_S)
        except StreamLostError:
            return
        try:
            for chunk in batch:
                async with asyncio.timeout(STALL_LIMIT_S + run.chunk_s):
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
        except (StreamLostError, ProtocolError, TimeoutError):
            return
        finally:
            stream.close()
