"""The sender's side of a lane: parts and sums go up to an owner, and results come down on the same stream."""

import asyncio
from collections.abc import Sequence

from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import all_of
from swarm.reduce.attempt import Attempt, check_requested
from swarm.reduce.owner import Owner
from swarm.sovereignty.permit import Denied
from swarm.vector.turns import Turns

_BATCH_CHUNKS = 512
"""The most chunks that one frame asks for."""


async def exchange(attempt: Attempt, owner: Owner, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Sends this peer's part or sum of each chunk to the owner above, and returns once all their results are here.

    Raises:
        StreamLostError: the owner is gone.
        ProtocolError: the owner broke the protocol.
    """
    sums = [chunk for chunk in chunks if owner.has(chunk)]
    parts = sorted(set(chunks) - set(sums))
    await all_of(
        _send_parts(attempt, stream, parts),
        _send_sums(attempt, owner, stream, sums),
        _take_results(attempt, stream, set(chunks)),
    )


async def _send_parts(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    contribution = attempt.delivery.contribution
    above = attempt.roster.index[stream.remote]
    if contribution is None or above not in attempt.plan.neighbours(attempt.index):
        for start in range(0, len(chunks), _BATCH_CHUNKS):
            await stream.send(_ask(attempt, chunks[start : start + _BATCH_CHUNKS]))
        return
    others = Turns()  # on a fast link `send` never pauses, so other tasks need turns
    with attempt.parts_pace.lane(stream, len(chunks), attempt.lane_rate_bps(above, len(chunks))) as lane:
        for chunk in chunks:
            await lane.turn()
            if attempt.is_closed:
                return
            data = await attempt.jobs.run(attempt.delivery.encode_part, chunk)
            if attempt.is_closed:
                return
            await stream.send(wire.Part(chunk, memoryview(data)), contribution.permit)
            lane.sent()
            await others.after(attempt.run.grid.length(chunk))


async def _send_sums(attempt: Attempt, owner: Owner, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Sends each sum as soon as it is made. If a sum is empty or may not be sent, asks for the chunk's result."""
    made: asyncio.Queue[int] = asyncio.Queue()
    for chunk in chunks:
        owner.send_up_by(chunk, made)
    others = Turns()
    for _ in chunks:
        chunk = await made.get()
        await others.after(attempt.run.grid.length(chunk))
        passed = owner.sums.get(chunk)
        if passed is None or not attempt.roster.contributors(passed.contributors):
            await stream.send(_ask(attempt, (chunk,)))
            continue
        permit = attempt.permit(owner.members_behind(passed), stream.remote)
        if isinstance(permit, Denied):
            await stream.send(_ask(attempt, (chunk,)))
        else:
            await stream.send(passed, permit)


async def _take_results(attempt: Attempt, stream: AuditedStream, wanted: set[int]) -> None:
    others = Turns()
    while wanted:
        result = await stream.receive(wire.ChunkResult, attempt.part_limit_bytes)
        attempt.heard(stream.remote)
        check_requested(result, wanted)
        await attempt.adopt(result, stream.remote)
        wanted.discard(result.chunk)
        await others.after(attempt.run.grid.length(result.chunk))


def _ask(attempt: Attempt, chunks: Sequence[int]) -> wire.GetReduced:
    return wire.GetReduced(attempt.roster.round, attempt.roster.ballot, tuple(chunks))
