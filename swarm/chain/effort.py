"""Estimates how far the training behind a round's mean can have moved the weights, from the tokens in its roster.

One inner step moves a weight by about the learning rate. So the *reach* of an update, the distance that its steps can
move a weight, is

    reach = inner_lr x the inner steps that its tokens imply

`lengths.py` expresses its limits on means as multiples of the reach. All peers must get the same bits, so this file
uses only +, x and /.
"""

from functools import cached_property
from statistics import median_low
from typing import NamedTuple

from swarm.chain.roster import Roster, median_votes_of, reference_tokens_of
from swarm.chain.run import Run
from swarm.chain.token_limit import limit_round_tokens
from swarm.charter.manifest import WARM_UP_SHARE
from swarm.compat.charters import max_tied_claim_factor

_MAX_TIMES_MEDIAN_CLAIM = 64
"""Peers merely claim their tokens, so a claim counts for at most this many times the median claim."""
_MAX_TOKENS = 2**62


class Effort(NamedTuple):
    """How much training has gone into a mean."""

    reach: float
    peers: float
    """The number of equally weighted peers that the mean is worth."""


class RoundEffort:
    """The training behind the means of one roster.

    Args:
        run: The round's rules.
        roster: The round's participants, with their weights and claimed tokens.
        min_reach: The reach of earlier rounds' steps, which are still in the residuals and in the other fragments.
        earlier_tokens: The tokens of all earlier rounds.
    """

    def __init__(self, run: Run, roster: Roster, *, min_reach: float, earlier_tokens: int) -> None:
        self._run = run
        self._roster = roster
        self._min_reach = min_reach
        self._earlier_tokens = earlier_tokens
        self._by_bitmap: dict[bytes, Effort] = {}

    def of_mean(self, bitmap: bytes) -> Effort:
        """Return the effort behind a mean of the contributors in `bitmap`."""
        if bitmap not in self._by_bitmap:
            self._by_bitmap[bitmap] = self._estimate(bitmap)
        return self._by_bitmap[bitmap]

    def _estimate(self, bitmap: bytes) -> Effort:
        indices = self._roster.contributors(bitmap)
        weights = [self._roster.weights[index] for index in indices]
        claims = [min(self._roster.participants[index].tokens, self._max_credible_claim) for index in indices]
        total_weight = max(1, sum(weights))

        mean_tokens = sum(weight * claim for weight, claim in zip(weights, claims, strict=True)) / total_weight
        reach = max(self.reach_of(mean_tokens), self._min_reach)
        # Kish's effective sample size: n for n equal weights, and near 1 if one weight dominates.
        peers = total_weight * total_weight / max(1, sum(weight * weight for weight in weights))
        return Effort(reach, peers)

    def reach_of_update(self, index: int) -> float:
        """Return the reach of one participant's update."""
        tokens = self._roster.participants[index].tokens
        if self._run.bounds_claims:
            tokens = min(tokens, self._max_credible_claim)
        return self.reach_of(tokens)

    def reach_of(self, tokens: float) -> float:
        """Return the reach of a peer that trains on this many tokens per round."""
        training = self._run.charter.training
        steps_per_round = max(1.0, tokens / (training.batch_size * training.sequence_length))
        # Each round averages one fragment of the model, whose update holds the steps of as many rounds as there are
        # fragments.
        return training.inner_lr * steps_per_round * training.fragments

    @cached_property
    def warm_up_share(self) -> float:
        """The share of `inner_lr` that the warm-up has reached by the end of this round."""
        training = self._run.charter.training
        planned_tokens = self._run.charter.lr_decay.tokens
        step_tokens = training.batch_size * training.sequence_length
        warm_up_tokens = training.recipe.warmup_steps * step_tokens
        if planned_tokens:
            warm_up_tokens = min(warm_up_tokens, WARM_UP_SHARE * planned_tokens)
        return min(1.0, (self.total_tokens + step_tokens) / max(1, warm_up_tokens))

    @cached_property
    def total_tokens(self) -> int:
        """The tokens of all rounds, including this one."""
        round_tokens = sum(min(claim, self._max_claim) for claim in self._roster.claimed_tokens())
        return min(self._earlier_tokens + limit_round_tokens(self._run.charter, round_tokens), _MAX_TOKENS)

    @cached_property
    def _max_credible_claim(self) -> int:
        """The most tokens that count towards a reach. With bounded claims, that is the median claim."""
        if not self._run.bounds_claims:
            return self._max_claim
        low_median = reference_tokens_of(self._run, self._roster.participants)
        return min(self._break_tie(low_median), max_tied_claim_factor(self._run.charter) * low_median)

    def _break_tie(self, low_median: int) -> int:
        """Return the next claim above the low median if the faster trainers have half the votes and most of the weight.

        Otherwise return the low median. The guards break a tie in the same way (`median_by_votes`), so they pass the
        long updates of a GPU beside a laptop, and the limit on the mean must allow for those. Votes and weights have
        the same caps, so a party that can win this tie alone could also set the median with one more peer.
        """
        roster = self._roster
        trainers = roster.trainers
        claims = dict(zip(trainers, roster.claimed_tokens(), strict=True))
        votes = dict(zip(trainers, median_votes_of(self._run, roster.participants, trainers), strict=True))
        faster = [index for index in trainers if claims[index] > low_median]

        is_tied = 2 * sum(votes[index] for index in faster) == sum(votes.values())
        is_heavier = 2 * sum(roster.weights[index] for index in faster) > sum(roster.weights)
        return min(claims[index] for index in faster) if is_tied and is_heavier else low_median

    @cached_property
    def _max_claim(self) -> int:
        claims = self._roster.claimed_tokens()
        return _MAX_TIMES_MEDIAN_CLAIM * median_low(claims) if claims else 0
