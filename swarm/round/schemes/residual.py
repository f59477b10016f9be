"""Works out what a decided round has left of this peer's update, which becomes the residual for its next one.

Error feedback adds the *residual* to a peer's next update, so that nothing is lost for good. This peer's *offer* is the
vector that it brought to the round: its update plus the previous residual. Each chunk of the offer leaves one of these:

    the round did not count it      all of its values, unless it is spent
    the round counted it            its quantisation error, or that of the chunk's mean if this peer computed that
    the members rejected the round  nothing if it was averaged, because the trainer starts again from the same base

In a secure sum, an offer is *spent* once this peer has helped to unmask a sum with it. It must not enter a second sum.

Shape letter: N elements of the model.
"""

from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.reduce.delivery import quantisation_error
from swarm.reduce.reduction import Reduction
from swarm.round.outcome import Offer
from swarm.vector.passes import largest_rms_async
from swarm.vector.stored import Int8Chunks
from swarm.vector.threads import map_chunks


async def settle_residual(
    run: Run, me: PeerId, offer: Offer, decided: Decided, reduction: Reduction | None, residual: Int8Chunks
) -> bool:
    """Write what a decided round has left of this peer's offer into `residual`, which starts as zeros.

    The offer itself is only read, because it may be stored in a file. `reduction` is this peer's latest all-reduce.

    Returns:
        False if the update contains a NaN or exceeds the norm bound. No gate would have let it out, so it is dropped
        entirely, and cannot spoil later updates.

    Raises:
        StateError: The disk refuses a chunk of the residual.
    """
    run = run.of_round(decided.value.round)
    roster = decided.roster
    x_N = offer.x_N
    own_index = roster.index.get(me)
    was_offered = own_index is not None and roster.ballot in offer.ballots

    # Only the reduction that sent the offer under the committed roster knows the quantisation errors.
    sent_by = reduction if reduction is not None and _has_sent_update(reduction, roster) else None
    if sent_by is None:
        is_within_bound = await largest_rms_async(x_N, run.grid) <= run.charter.reduce.max_rms  # False for NaN
        if not is_within_bound:
            return False
    if offer.is_spent and not was_offered:
        return True  # others may have unmasked the sum that it was spent in, so nothing of it is used again

    def settle_chunk(chunk: int) -> None:
        contributors = roster.contributors(decided.value.contributors[chunk])
        was_counted = was_offered and own_index in contributors
        if not was_counted:
            # An owner may have opened a sum that no result includes, so a spent update is lost in that chunk.
            if not offer.is_spent:
                residual.put(chunk, x_N[run.grid.bounds(chunk)])
        elif decided.value.is_rejected:
            return
        elif sent_by is not None:
            group_bitmap = roster.bitmap(sent_by.plan.neighbours(sent_by.index).intersection(contributors))
            digest = decided.value.chunk_digests[chunk]
            sent_by.delivery.settle_chunk(chunk, residual, digest=digest, group_bitmap=group_bitmap)
        elif not offer.is_spent:  # the rounding of a secure sum cannot be repeated, so its error is lost
            residual.put(chunk, quantisation_error(run, x_N[run.grid.bounds(chunk)]))

    await map_chunks(run.grid, settle_chunk, range(len(decided.value.contributors)), x_N)
    return True


def _has_sent_update(reduction: Reduction, roster: Roster) -> bool:
    """Return whether a reduction belongs to the attempt with this roster, and included this peer's update."""
    is_same_attempt = reduction.roster.round == roster.round and reduction.roster.ballot == roster.ballot
    return is_same_attempt and reduction.delivery.contribution is not None
