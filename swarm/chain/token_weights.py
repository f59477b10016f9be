"""Turns the tokens that peers have trained on into their influence on a mean. `Run` offers this as methods."""

import math
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from statistics import median_low

from swarm.charter.manifest import Charter, Nesterov

_MAX_TIMES_MEDIAN = 16
"""Under robust aggregation, a peer's tokens count for at most this many times the median. That is roughly how much
faster the best accelerator is than a common one."""
_FULL_STEPS = 32
"""An update with this many inner steps is long enough for the outer learning rate, and is not lengthened."""
_MAX_TIMES_SLOWER = 10.0
"""No peer is treated as more than this many times slower than the others, lest a large model diverge."""


def uncapped_weights(charter: Charter, tokens: Sequence[int], members: Sequence[str], *, is_guarded: bool) -> list[int]:
    """Return each peer's weight before the charter's cap on one member's share, given its claim and its member."""
    if charter.peers_per_member:
        peer_counts = Counter(members)
        member_weight = math.lcm(*peer_counts.values())
        return [member_weight // peer_counts[member] for member in members]
    if charter.weights.policy == "uniform":
        return [1] * len(tokens)
    claims = [max(1, count) for count in tokens]
    if not is_guarded or not claims:
        return claims
    max_claim = _MAX_TIMES_MEDIAN * median_low(claims)
    return [min(claim, max_claim) for claim in claims]


def member_cap(charter: Charter, tokens: Sequence[int], members: Sequence[str]) -> Fraction:
    """Return the largest share of one member in a mean of peers with these tokens and members.

    With bounded claims, a low cap does not stop a run while members are absent or idle. It gives way to equal shares
    for those that have trained, but never to more than half, so that no member can make up a mean alone.
    """
    if not charter.bounds_claims:
        return charter.weights.cap
    training_members = {member for count, member in zip(tokens, members, strict=True) if count}
    return max(charter.weights.cap, Fraction(1, max(2, len(training_members))))


def min_training_members(charter: Charter) -> int:
    """Return how many members must have an update, so that none of them exceeds `member_cap`."""
    for_full_cap = math.ceil(1 / charter.weights.cap)
    return min(for_full_cap, 2) if charter.bounds_claims else for_full_cap


def median_claim(tokens: Sequence[int], votes: Sequence[int]) -> int:
    """Return the low median of the claims, in which each counts as many times as it has votes."""
    total_votes = sum(votes)
    votes_so_far = 0
    for claim, claim_votes in sorted(zip(tokens, votes, strict=True)):
        votes_so_far += claim_votes
        if 2 * votes_so_far >= total_votes:
            return claim
    return 0


def claims_of_parties(claims: Sequence[int], parties: Sequence[str] = ()) -> list[int]:
    """Return each party's median claim, so that no party with many peers can set a median of these.

    `parties` names the party of each claim (`swarm.chain.roster`). Without it, every claim is from another one.
    """
    claims_by_party: dict[str | int, list[int]] = {}
    for party, claim in zip(parties or range(len(claims)), claims, strict=True):
        claims_by_party.setdefault(party, []).append(claim)
    return [median_low(own_claims) for own_claims in claims_by_party.values()]


def slow_update_scale(charter: Charter, tokens: int, reference_tokens: int) -> float:
    """Return the factor for the updates of a peer that makes `tokens` per round, given `Run.reference_tokens`.

    An update of only a few steps is short, and would shorten the mean. Its length grows roughly with the square root of
    its steps, so this factor brings it to the length of the others. It applies only in runs whose outer learning rate
    follows the number of peers.
    """
    training = charter.training
    outer = charter.outer
    if not (isinstance(outer, Nesterov) and outer.full_lr_peers and charter.weights.policy == "tokens"):
        return 1.0
    full_tokens = _FULL_STEPS * training.batch_size * training.sequence_length / training.fragments
    times_slower = min(reference_tokens, full_tokens) / max(1, tokens)
    return math.sqrt(min(_MAX_TIMES_SLOWER, max(1.0, times_slower)))
