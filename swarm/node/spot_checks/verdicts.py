"""The statistics that turn a spot check's cosines into a verdict on a peer.

A spot check tests whether a peer really trained on the sequences that it claims. Another peer, the checker, computes
the cosine between the update and the gradient of each sequence. An honest update aligns better with the claimed
sequences than with control sequences from the same shards, and a two-sample t-test measures the difference. For any
other vector the two groups are alike, so its t statistic is roughly standard normal.

A low t alone proves nothing, because the checker may be broken, or the test may be too weak for this model and text. It
therefore counts against a peer only to the extent that other peers did better in the same check. The results of several
checks decide the peer's *standing*: unchecked, checked or failed.

Shapes: S sequences, P peers, n elements of a chunk.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from statistics import median_low
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarm.chain.verdicts import Standing
from swarm.identity.peer_id import PeerId
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Vector, sum_of_squares

SEQUENCES = 32
"""The number of controls for each peer in a check. It gets as many claimed sequences, if its update has that many."""
PASSING_T = 3.0
"""A t above this is significant."""
_LUCK_MARGIN = 1.5
"""How much of another peer's t is discounted as possible luck."""
_FAILING_SHARE = 0.2
"""A peer fails if it reaches less than this share of the t that is expected from the other peers' results."""
_MIN_EXPECTED_T = 6.0
"""No peer fails unless the expected t, combined over its findings, is above this."""
KEPT_FINDINGS = 16
"""The number of a peer's latest findings from which its standing is decided."""
_DECAY_COSINE = 0.7
"""Pure weight decay has a cosine of 1 with the weights, apart from quantisation. Real steps have about 0."""


class Finding(NamedTuple):
    """The result of one spot check for one peer."""

    household: frozenset[PeerId]
    """The peers at the checker's address."""
    t: float
    expected_t: float
    """The t of an honest update with as many tokens, estimated from the other peers in the same check."""


def t_statistics(cosines_SP: NDArray[np.float64], rows: Sequence[int]) -> list[float]:
    """Return each peer's t statistic for whether its claimed sequences align better than its controls.

    Args:
        cosines_SP: The cosine between each sequence's gradient (a row) and each peer's update (a column). The first
            peer's sequences come first, then the second's, and so on. Each peer has `SEQUENCES` controls, followed by
            its claimed sequences.
        rows: The number of sequences of each peer.
    """
    statistics: list[float] = []
    block_starts = np.cumsum(rows[:-1], dtype=int)
    for peer, block_SP in enumerate(np.split(cosines_SP, block_starts)):
        # The other peers' columns must not be used, or whoever copies an update could lower its author's t.
        cosines = block_SP[:, peer]
        statistics.append(_two_sample_t(claimed=cosines[SEQUENCES:], controls=cosines[:SEQUENCES]))
    return statistics


def _two_sample_t(claimed: NDArray[np.float64], controls: NDArray[np.float64]) -> float:
    """Return Student's t for whether the mean of `claimed` is above that of `controls`."""
    degrees_of_freedom = controls.size + claimed.size - 2
    pooled_variance = (controls.size * controls.var() + claimed.size * claimed.var()) / degrees_of_freedom
    standard_error = math.sqrt(pooled_variance / controls.size + pooled_variance / claimed.size)
    return float(claimed.mean() - controls.mean()) / max(1e-9, standard_error)


def make_findings(household: frozenset[PeerId], statistics: Sequence[float], tokens: Sequence[int]) -> list[Finding]:
    """Return the findings of one check, given each peer's t statistic and the number of tokens in its update."""
    return [Finding(household, t, _expected_t(peer, statistics, tokens)) for peer, t in enumerate(statistics)]


class _Benchmark(NamedTuple):
    """Another peer's result in the same check, by which a peer is judged."""

    t: float
    scale: float
    """Converts its t to the judged peer's update. Each sequence is a smaller share of an update with more tokens, so
    this is below 1 if the judged update is the larger one."""


def _expected_t(peer: int, statistics: Sequence[float], tokens: Sequence[int]) -> float:
    """Estimate the t that an honest update of this peer would have, from the other peers in the same check."""
    benchmarks: list[_Benchmark] = []
    for other, (t, other_tokens) in enumerate(zip(statistics, tokens, strict=True)):
        if other != peer:
            benchmarks.append(_Benchmark(t, scale=math.sqrt(min(1.0, other_tokens / tokens[peer]))))

    clear_passes = [other.t * other.scale for other in benchmarks if other.t > PASSING_T + _LUCK_MARGIN]
    if clear_passes:
        return median_low(clear_passes)
    return _cautious_expected_t(benchmarks)


def _cautious_expected_t(benchmarks: Sequence[_Benchmark]) -> float:
    """Return the t to expect if no other peer has passed clearly, which is never negative.

    The best t is then probably lucky, and an honest peer could not live up to it. So expect only the second best, or
    the best less the margin for luck if that is higher.
    """
    best_first = sorted((other.t * other.scale for other in benchmarks), reverse=True)
    second_best = best_first[1] if len(best_first) > 1 else 0.0
    best_without_luck = max(((other.t - _LUCK_MARGIN) * other.scale for other in benchmarks), default=0.0)
    return max(0.0, second_best, best_without_luck)


def find_decay_only_peers(
    codec: Codec, parts: Mapping[PeerId, Sequence[bytes]], weights: Sequence[Vector]
) -> set[PeerId]:
    """Return the peers whose sampled chunks are all zero or a multiple of the model's weights.

    Such an update comes from a trainer that computes no gradients, and applies only weight decay. The t-test would miss
    it: that trainer is fast and claims many tokens, so too little is expected of its t for it to fail.

    The result is empty if at least half of the peers look like this, because training then simply does not move these
    chunks.

    Args:
        codec: The encoding of the chunks.
        parts: The sampled chunks of each peer's update.
        weights: The same chunks of the Shared Base.
    """

    def is_decay(data: bytes, weights_n: Vector) -> bool:
        x_n = codec.decode(data, weights_n.size)
        return float(x_n @ weights_n) >= _DECAY_COSINE * math.sqrt(sum_of_squares(x_n) * sum_of_squares(weights_n))

    suspects = {peer for peer, chunks in parts.items() if all(map(is_decay, chunks, weights, strict=False))}
    return suspects if 2 * len(suspects) < len(parts) else set()


def decide_standing(findings: Sequence[Finding], current: Standing) -> Standing | None:
    """Return the standing that follows from a peer's findings since its last verdict, or None if more are needed.

    Keeping a standing takes little evidence. A change must hold even without the findings of any one household (the
    checkers at one address), so that a single person can never decide it.
    """
    if _confirms(findings, current):
        return current
    if _holds_leaving_out_each_household(_passes, findings):
        return Standing.CHECKED
    if _holds_leaving_out_each_household(_fails, _since_last_pass(findings)):
        return Standing.FAILED
    return None


def _confirms(findings: Sequence[Finding], current: Standing) -> bool:
    """Return whether the findings give no reason to change a peer's standing."""
    if current is Standing.CHECKED:
        # A pass in the latest check suffices, because only the findings after a pass can make a peer fail.
        return _passes(findings) or _passes(findings[-1:])
    if current is Standing.FAILED:
        # Only all findings together can clear a failed peer.
        return not _passes(findings)
    return False


def _since_last_pass(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings after the last one that passes on its own, newest first."""
    return list(takewhile(lambda finding: finding.t <= PASSING_T, reversed(findings)))


def _holds_leaving_out_each_household(test: Callable[[Sequence[Finding]], bool], findings: Sequence[Finding]) -> bool:
    """Return whether `test` holds for the remaining findings, no matter which one household is left out."""
    if not findings:
        return False
    for left_out in findings:
        others = [finding for finding in findings if finding.household.isdisjoint(left_out.household)]
        if not test(others):
            return False
    return True


def _passes(findings: Sequence[Finding]) -> bool:
    """Return whether the combined t is significant. A sum of n standard normal values has a deviation of sqrt(n)."""
    return sum(finding.t for finding in findings) > PASSING_T * math.sqrt(len(findings))


def _fails(findings: Sequence[Finding]) -> bool:
    """Return whether the peer reaches too little of the expected t, although enough was expected to tell.

    `observed / expected` is the least-squares slope of t over expected t, which is about 1 for an honest peer.
    """
    expected = sum(finding.expected_t**2 for finding in findings)
    observed = sum(finding.t * finding.expected_t for finding in findings)
    return expected > _MIN_EXPECTED_T**2 and observed < _FAILING_SHARE * expected
