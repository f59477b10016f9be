"""The sender's side of a lane, which is a stream between a peer and one owner of chunks.

*Parts* (chunks of this peer's update) and *sums* (its group's means of chunks) go up to the owner, while the *results*,
the final means, come back on the same stream. `Reduction` opens the lane and calls `exchange`. The owner's side is
`Reduction.serve`.

Peers average in a tree of groups. A peer that owns a chunk in its own group adds up that group's parts first, and so
sends the owner one level up a sum instead of a part.
"""

import asyncio
from collections.abc import Sequence

from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import all_of
from swarm.reduce.attempt import Attempt, check_requested
from swarm.reduce.input_lists import sum_as_input
from swarm.reduce.owner import Owner
from swarm.sovereignty.permit import Denied
from swarm.vector.threads import Yielder

_MAX_CHUNKS_PER_REQUEST = 512


async def exchange(attempt: Attempt, local_owner: Owner, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Send this peer's part or sum of each chunk over a lane, and return once all their results have arrived.

    `local_owner` holds the sums of the chunks that this peer owns in its own group.

    Raises:
        StreamLostError: The peer at the other end is gone.
        ProtocolError: The peer at the other end broke the protocol.
    """
    sum_chunks = [chunk for chunk in chunks if local_owner.has_sum(chunk)]
    part_chunks = sorted(set(chunks) - set(sum_chunks))
    await all_of(
        _send_parts(attempt, stream, part_chunks),
        _send_sums(attempt, local_owner, stream, sum_chunks),
        _receive_results(attempt, stream, set(chunks)),
    )


async def _send_parts(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Send this peer's part of each chunk, or only request the results if it has no update for this owner."""
    contribution = attempt.delivery.contribution
    recipient = attempt.roster.index[stream.remote]
    # A single update never leaves the peer's lowest group in the plan, which is at most its region.
    if contribution is None or recipient not in attempt.plan.neighbours(attempt.index):
        await _request_results(attempt, stream, chunks)
        return

    yielder = Yielder()  # on a fast link, `send` never yields to other tasks
    rate_bps = attempt.lane_rate_bps(recipient, len(chunks))
    with attempt.parts_pacer.lane(stream, len(chunks), rate_bps) as pace:
        for position, chunk in enumerate(chunks):
            await pace.wait_for_turn()
            if attempt.is_closed:
                return
            if not attempt.delivery.sends_parts:  # the sum of its masking group is complete, or has failed
                await _request_results(attempt, stream, chunks[position:])
                return
            part = await attempt.jobs.run(attempt.encode_part, chunk)
            if attempt.is_closed:
                return
            await stream.send(part, contribution.permit)
            pace.mark_sent()
            await yielder.after(attempt.run.grid.length(chunk))


async def _request_results(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    for start in range(0, len(chunks), _MAX_CHUNKS_PER_REQUEST):
        await stream.send(_result_request(attempt, chunks[start : start + _MAX_CHUNKS_PER_REQUEST]))


async def _send_sums(attempt: Attempt, local_owner: Owner, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Send each sum as soon as it is ready. If a sum is empty or the gate denies it, only request the result."""
    ready: asyncio.Queue[int] = asyncio.Queue()
    for chunk in chunks:
        local_owner.notify_when_summed(chunk, ready)

    yielder = Yielder()
    for _ in chunks:
        chunk = await ready.get()
        await yielder.after(attempt.run.grid.length(chunk))
        group_sum = local_owner.sums.get(chunk)
        if group_sum is None or not attempt.roster.contributors(group_sum.contributors):
            await stream.send(_result_request(attempt, (chunk,)))
            continue

        permit = attempt.request_permit(local_owner.members_behind(group_sum), stream.remote)
        if isinstance(permit, Denied):
            await stream.send(_result_request(attempt, (chunk,)))
            continue

        if attempt.kept is not None:
            contributors = frozenset(attempt.roster.contributors(group_sum.contributors))
            attempt.kept.keep_sent(chunk, sum_as_input(contributors, group_sum))
        await stream.send(group_sum, permit)


async def _receive_results(attempt: Attempt, stream: AuditedStream, pending: set[int]) -> None:
    yielder = Yielder()
    while pending:
        result = await stream.receive(wire.ChunkResult, attempt.part_limit_bytes)
        attempt.on_heard(stream.remote)
        check_requested(result, pending)
        # The next `receive` overwrites this frame's bytes, so `adopt` must have copied them by then.
        await attempt.adopt(result, stream.remote)
        pending.discard(result.chunk)
        await yielder.after(attempt.run.grid.length(result.chunk))


def _result_request(attempt: Attempt, chunks: Sequence[int]) -> wire.GetReduced:
    return wire.GetReduced(attempt.roster.round, attempt.roster.ballot, tuple(chunks))
