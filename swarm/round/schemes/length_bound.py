"""Refuses a secure sum whose mean is far longer than this peer's own update (`aggregation.group_size`).

A wrong mask can move a sum anywhere within its range. The next range follows from that mean, so unchecked, the damage
would multiply from round to round. A true mean is no longer than its updates are on average, and a member's own update
is a measure of those that no other member can influence. A refusal reveals one bit about that update.

Shape letter: K blocks of the round's fragment.
"""

import math
from collections.abc import Sequence
from statistics import fmean, median_low

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.token_weights import claims_of_parties
from swarm.net.transport import Buffer
from swarm.reduce.inspector import measure_rms
from swarm.round.outcome import AttemptError, Offer
from swarm.vector.grid import Vector, sum_of_squares
from swarm.vector.threads import Yielder, compute, map_chunks

MAX_TIMES_LONGER = 2.0
"""How much longer than this peer's update a mean may be, if all members have made equally many steps."""
_FULL_SHARE = 0.5
"""An update is a measure of the others only if it has at least this share of the median member's tokens."""
_MAX_CLAIM_MEDIANS = 8
"""Tokens are self-reported, so a claim counts as at most this many medians."""
_FLOAT_BYTES = 4


async def check_mean_length(
    run: Run, roster: Roster, results: Sequence[Buffer], offer: Offer, ranges_K: Vector
) -> None:
    """Compare a round's mean with this peer's update, unless that has too few tokens to judge by.

    Raises:
        AttemptError: The mean is too long.
    """
    # This is each voter's own decision, so it can count members even if the charter does not.
    members = [roster.participants[index].member for index in roster.trainers]
    claims = claims_of_parties(roster.claimed_tokens(), members)
    if not claims or offer.is_short or offer.tokens < _FULL_SHARE * median_low(claims):
        return
    max_ratio = MAX_TIMES_LONGER * _allowance_for_steps(claims, offer.tokens)
    mean_rms = await _measure_mean(run, results)

    # Rounding a value x to steps of s adds a variance of at most |x| s, which the mean divides among its updates.
    step_rms = math.sqrt(sum_of_squares(ranges_K) / ranges_K.size) / run.secure_codes.zero
    noise_per_rms = step_rms / min(len(claims), run.secure_codes.group_peers)

    own_squares = 0.0
    yielder = Yielder()
    for chunk in range(run.grid.chunks):
        elements = run.grid.length(chunk)
        own_squares += await compute(_FLOAT_BYTES * elements, _sum_of_squares_in, offer, run.grid.bounds(chunk))
        own_rms = math.sqrt(own_squares / run.grid.elements)
        # An honest mean is usually shorter than an update, so the first few chunks already justify it.
        if mean_rms <= max_ratio * math.sqrt(own_rms * (own_rms + noise_per_rms)):
            return
        await yielder.after(elements)

    if own_squares > 0:  # NaN fails this too
        times = mean_rms / math.sqrt(own_squares / run.grid.elements)
        raise AttemptError(
            f"the secure sum's mean is {times:.1f} times as long as this peer's update: a member sends wrong masks, "
            "or trains with a much higher learning rate"
        )


def _allowance_for_steps(claims: Sequence[int], own_tokens: int) -> float:
    """Return how much longer than this peer's update the others may be on average, because they have more tokens."""
    max_claim = _MAX_CLAIM_MEDIANS * median_low(claims)
    mean_claim = fmean(min(claim, max_claim) for claim in claims)
    return math.sqrt(max(1.0, mean_claim / own_tokens))


async def _measure_mean(run: Run, results: Sequence[Buffer]) -> float:
    def squares_of(chunk: int) -> float:
        elements = run.grid.length(chunk)
        return elements * measure_rms(run.result_codec, results[chunk], elements) ** 2

    squares = await map_chunks(run.grid, squares_of, range(run.grid.chunks))
    return math.sqrt(math.fsum(squares) / run.grid.elements)


def _sum_of_squares_in(offer: Offer, bounds: slice) -> float:
    return sum_of_squares(offer.x_N[bounds])
