"""Fetches the records after a verified point, or the results of a round, from one donor.

If the donor fails, everything verified so far is kept, and the caller goes on with another donor.
"""

import asyncio
import math
from collections.abc import Callable, Sequence

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.state.chain import Mark
from swarm.state.donor import MAX_RECORDS_PER_REQUEST
from swarm.state.records import Decided, Value
from swarm.state.roster import result_digest
from swarm.state.run import Run
from swarm.vector.bounds import Buffer

_ASK_LIMIT_S = 5.0
_STALL_LIMIT_S = 10.0
MOST_ASKED = 8_192
"""Chunks in one request: their numbers take 40 KiB of the 64 that a request may have."""
DONOR_LIMIT_S = 60.0
"""Time that one donor has for all its records, even if it trickles them."""


async def fetch_records(run: Run, caller: Caller, donor: PeerId, mark: Mark) -> tuple[list[Decided], str]:
    """The donor's records after `mark`, and the fault that ended the fetch early; empty if there was none."""
    found: list[Decided] = []
    until_s = monotonic_s() + DONOR_LIMIT_S
    while True:
        before = len(found)
        try:
            stream = await caller.open(donor, wire.GetRecords(mark.round + 1), _ASK_LIMIT_S)
        except StreamLostError:
            return found, ""  # a lost donor is no fault of its records
        try:
            while True:
                async with asyncio.timeout(max(0.0, min(_STALL_LIMIT_S, until_s - monotonic_s()))):
                    answer = await stream.receive(wire.RecordIs | wire.Missing | wire.Refusal, wire.MAX_CONTROL_BYTES)
                if isinstance(answer, wire.Refusal):
                    return found, answer.reason
                if isinstance(answer, wire.Missing):
                    break
                found.append(mark.verify(run, answer.record))
                mark = Mark.after(run, found[-1])
        except TimeoutError:
            return found, "then it stalled"
        except (StreamLostError, ProtocolError) as error:
            return found, str(error)
        finally:
            stream.close()
        if len(found) - before < MAX_RECORDS_PER_REQUEST:
            return found, ""


async def fetch_results(
    run: Run,
    caller: Caller,
    donor: PeerId,
    value: Value,
    digest: bytes,
    chunks: Sequence[int],
    *,
    limit_s: float = math.inf,
    check: Callable[[Buffer, int], None] | None = None,
) -> dict[int, bytes]:
    """The encoded results of some chunks of a value, as far as the donor gives them in time.

    Each one has the digest that the value names, and can be decoded.

    Args:
        limit_s: for all of them; a donor that stalls is left sooner.
        check: gets a result and its number of elements; raises ProtocolError if no peer may vote for it.
    """
    run, found = run.of_round(value.round), dict[int, bytes]()
    until_s = monotonic_s() + limit_s
    limit_bytes = run.encoded_bytes(0) + wire.MAX_CHUNK_OVERHEAD_BYTES
    for start in range(0, len(chunks), MOST_ASKED):
        batch = tuple(chunks[start : start + MOST_ASKED])
        try:
            stream = await caller.open_bulk(donor, wire.GetResults(value.round, digest, batch), _STALL_LIMIT_S)
        except StreamLostError:
            return found
        try:
            for chunk in batch:
                async with asyncio.timeout(max(0.0, min(_STALL_LIMIT_S + run.chunk_s, until_s - monotonic_s()))):
                    answer = await stream.receive(wire.ChunkResult | wire.Missing, limit_bytes)
                if isinstance(answer, wire.Missing):
                    continue
                if result_digest(answer.contributors, answer.data) != value.chunk_digests[chunk]:
                    return found
                run.result_codec.check(answer.data, run.grid.length(chunk))
                if check is not None:
                    check(answer.data, run.grid.length(chunk))
                found[chunk] = bytes(answer.data)
        except (StreamLostError, ProtocolError, TimeoutError):
            return found
        finally:
            stream.close()
    return found
