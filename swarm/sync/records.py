"""Fetches commit records from other peers, for `client.py`.

Records come from one source at a time, and each is verified in full. If a source fails, everything verified so far is
kept, and the caller continues with another. `old_records.py` is the faster way for a long stretch of old records.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing, suppress

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sync.state_server import MAX_RECORDS_PER_REQUEST

_ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 10.0
SOURCE_LIMIT_S = 60.0
SECONDS_PER_RECORD = 2.0
"""A peer gets `SOURCE_LIMIT_S`, plus this much for each record, so only one that trickles them is abandoned."""


RecordSource = Callable[[int], AsyncGenerator[bytes]]
"""Yields unverified records from a given round on, from a peer of the run, an observed peer or a state folder.

If a fault ends it early, it raises ProtocolError or StreamLostError.
"""


def peer_record_source(caller: Caller, peer: PeerId) -> RecordSource:
    """Return a source that requests records from one other peer, for as long as it has more."""

    async def records(next_round: int) -> AsyncGenerator[bytes]:
        until_s = monotonic_s() + SOURCE_LIMIT_S
        while True:
            try:
                stream = await caller.open(peer, wire.GetRecords(next_round), _ASK_LIMIT_S)
            except StreamLostError:
                return  # An unreachable peer has not sent anything faulty.

            count = 0
            with closing(stream):
                while record_frame := await _receive_record(stream, until_s):
                    yield record_frame.record
                    next_round += 1
                    count += 1
                    until_s += SECONDS_PER_RECORD
            if count < MAX_RECORDS_PER_REQUEST:
                return

    return records


async def _receive_record(stream: AuditedStream, until_s: float) -> wire.RecordIs | None:
    """Receive the next record, or return None after the last. Raises ProtocolError if the peer stalls or refuses."""
    limit_s = min(STALL_LIMIT_S, until_s - monotonic_s())
    try:
        async with asyncio.timeout(max(0.0, limit_s)):
            answer = await stream.receive(wire.RecordIs | wire.Missing | wire.Refusal, wire.MAX_CONTROL_BYTES)
    except TimeoutError:
        raise ProtocolError("then it stalled") from None
    if isinstance(answer, wire.Refusal):
        raise ProtocolError(answer.reason)
    return answer if isinstance(answer, wire.RecordIs) else None


async def verify_records(run: Run, source: RecordSource, position: ChainPosition) -> AsyncGenerator[Decided]:
    """Yield a source's records after `position`, verifying each against the one before.

    Raises:
        ProtocolError: A record does not verify, or the source broke the protocol.
        StreamLostError: The source is gone.
    """
    async with aclosing(source(position.round + 1)) as records:
        async for record in records:
            decided = position.verify(run, record)
            yield decided
            position = ChainPosition.after(run, decided)


async def fetch_records(
    run: Run, source: RecordSource, position: ChainPosition, until: int = wire.MAX_ROUND
) -> list[Decided]:
    """Return a source's records after `position` and up to round `until`, stopping at the first that is faulty."""
    fetched: list[Decided] = []
    with suppress(ProtocolError, StreamLostError):
        async with aclosing(verify_records(run, source, position)) as records:
            async for decided in records:
                fetched.append(decided)
                if decided.value.round >= until:
                    break
    return fetched
