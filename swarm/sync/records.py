"""Fetches the records after a verified point, or the results of a round, from one donor.

If the donor fails, everything verified so far is kept, and the caller goes on with another donor.
"""

import asyncio
from collections.abc import Awaitable, Callable

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sync.donor import MAX_RECORDS_PER_REQUEST

_ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 10.0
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
