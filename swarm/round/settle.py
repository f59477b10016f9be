"""Computes the new residual after a commit: the rest of this peer's update, for the next round (error feedback)."""

from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.reduce.delivery import loss_of
from swarm.reduce.reduction import Reduction
from swarm.round.outcome import Offer
from swarm.vector.stored import Int8Chunks
from swarm.vector.turns import Turns, rms_by_turns


async def settle(
    run: Run, me: PeerId, offer: Offer, decided: Decided, reduction: Reduction | None, left: Int8Chunks
) -> bool:
    """Puts the new residual into `left`, which holds zeros. False if the update was fit for no round.

    The offer is only read, since it may lie in a file.

    A chunk that was counted leaves its quantising error; one that was not stays whole. If this peer made the committed
    result or its region's sum, the chunk leaves the quantising error of that mean instead.

    An update that no gate lets out (with a NaN in it, or above the norm bound) was never sent. It is dropped whole, so
    that it does not spoil the next ones.

    If the members rejected the round (swarm.chain.quality), every chunk that counted this peer's update is dropped as
    well: the trainer begins again from the same base.

    Raises:
        StateError: the disk refuses a chunk of the residual.
    """
    run, x_N = run.of_round(decided.value.round), offer.x_N
    seat = decided.roster.index.get(me)
    was_offered = seat is not None and decided.roster.ballot in offer.ballots
    here = None if reduction is None else (reduction.roster.round, reduction.roster.ballot)
    is_same_attempt = here == (decided.roster.round, decided.roster.ballot)
    was_given = reduction is not None and is_same_attempt and reduction.delivery.contribution is not None
    if not was_given and not await rms_by_turns(x_N, run.grid) <= run.charter.reduce.max_rms:
        return False
    if offer.is_spent and not was_offered:
        return True  # others may have opened that sum: nothing of it is used again
    others = Turns()
    for chunk, bitmap in enumerate(decided.value.contributors):
        await others.after(run.grid.length(chunk))
        counted = decided.roster.contributors(bitmap)
        if not (was_offered and seat in counted):
            left.put(chunk, x_N[run.grid.bounds(chunk)])
        elif decided.value.is_rejected or (offer.is_spent and not was_given):
            continue  # the quantising error went with a secure sum of an earlier attempt
        elif reduction is None or not was_given:
            left.put(chunk, loss_of(run, x_N[run.grid.bounds(chunk)]))
        else:
            reduction.delivery.settle_chunk(
                chunk,
                left,
                digest=decided.value.chunk_digests[chunk],
                group_bitmap=decided.roster.bitmap(reduction.plan.neighbours(reduction.seat).intersection(counted)),
            )
    return True
