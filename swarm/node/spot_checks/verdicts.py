"""The statistics that turn a spot check's cosines into a verdict on a peer.

A spot check tests whether a peer really trained on the sequences that it claims. Another peer, the checker, computes
the cosine between the update and the gradient of each sequence. An honest update aligns better with the claimed
sequences than with control sequences from the same shards, and a two-sample t-test measures the difference. For any
other vector the two groups are alike, so its t statistic is roughly standard normal.

A low t alone proves nothing, because the checker may be broken, or the test may be too weak for this model and text. It
therefore counts against a peer only to the extent that other peers did better in the same check. The results of several
checks decide the peer's *standing*: unchecked, checked or failed.

Shapes: S sequences, P peers.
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
_LUCK_MARGIN = 1.5
"""How much of another peer's t is discounted as possible luck."""
_FAILING_SHARE = 0.2
"""A peer fails if it reaches less than this share of the t that is expected from the other peers' results."""
_MIN_EXPECTED_T = 6.0
"""No peer fails unless the expected t, combined over its findings, is above this."""
KEPT_FINDINGS = 16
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
        cosines_SP: One block of rows for each peer, which has `SEQUENCES` controls followed by its claimed sequences.
        rows: The number of rows in each peer's block.
    """
    statistics: list[float] = []
    blocks = np.split(cosines_SP, np.cumsum(rows[:-1], dtype=int))
    for peer, block_SP in enumerate(blocks):
        # The other peers' columns must not be used, or whoever copies an update could lower its author's t.
        controls = block_SP[:SEQUENCES, peer]
        claimed = block_SP[SEQUENCES:, peer]
        pooled_variance = (controls.size * controls.var() + claimed.size * claimed.var()) / (len(block_SP) - 2)
        standard_error = math.sqrt(pooled_variance / controls.size + pooled_variance / claimed.size)
        statistics.append(float(claimed.mean() - controls.mean()) / max(1e-9, standard_error))
    return statistics


def make_findings(household: frozenset[PeerId], statistics: Sequence[float], tokens: Sequence[int]) -> list[Finding]:
    """Return the findings of one check, given each peer's t statistic and the number of tokens in its update."""
    return [Finding(household, t, _expected_t(peer, statistics, tokens)) for peer, t in enumerate(statistics)]


def _expected_t(peer: int, statistics: Sequence[float], tokens: Sequence[int]) -> float:
    """Estimate the t that an honest update of this peer would have, from the other peers in the same check."""
    # Each sequence is a smaller share of an update with more tokens, so a larger update is expected to score lower.
    others: list[tuple[float, float]] = []
    for other, (t, other_tokens) in enumerate(zip(statistics, tokens, strict=True)):
        if other != peer:
            scale = math.sqrt(min(1.0, other_tokens / tokens[peer]))
            others.append((t, scale))

    clear_passes = [t * scale for t, scale in others if t > PASSING_T + _LUCK_MARGIN]
    if clear_passes:
        return median_low(clear_passes)

    # Without a clear pass, the best t is probably lucky, and an honest peer could not live up to it. Use the second
    # best t, or the best one less the margin for luck if that is higher. The two zeros keep the result from being
    # negative.
    scaled = [t * scale for t, scale in others]
    second_best = sorted([0.0, 0.0, *scaled])[-2]
    discounted = [(t - _LUCK_MARGIN) * scale for t, scale in others]
    return max([second_best, *discounted])


def find_decay_only_peers(
    codec: Codec, parts: Mapping[PeerId, Sequence[bytes]], weights: Sequence[Vector]
) -> set[PeerId]:
    """Return the peers whose sampled chunks are all zero or a multiple of the model's weights.

    The t-test would miss them, because a trainer that computes no gradients is fast, and its many claimed sequences
    leave the test no power. The result is empty if at least half of the peers look like this, because training then
    simply does not move these chunks.
    """

    def is_decay(data: bytes, weights_n: Vector) -> bool:
        x_n = codec.decode(data, weights_n.size)
        return float(x_n @ weights_n) >= _DECAY_COSINE * math.sqrt(sum_of_squares(x_n) * sum_of_squares(weights_n))

    suspects = {peer for peer, chunks in parts.items() if all(map(is_decay, chunks, weights))}
    return suspects if 2 * len(suspects) < len(parts) else set()


def decide_standing(findings: Sequence[Finding], current: Standing) -> Standing | None:
    """Return the standing that follows from a peer's findings since its last verdict, or None if more are needed.

    A change of standing must hold even without the findings of any one household (the checkers at one address), so
    that a single person can never decide it.
    """
    if current is Standing.CHECKED and (_passes(findings) or _passes(findings[-1:])):
        return current
    if current is Standing.FAILED and not _passes(findings):
        return current
    if _holds_leaving_out_each_household(_passes, findings):
        return Standing.CHECKED

    since_last_pass = list(takewhile(lambda finding: finding.t <= PASSING_T, reversed(findings)))
    if _holds_leaving_out_each_household(_fails, since_last_pass):
        return Standing.FAILED
    return None


def _holds_leaving_out_each_household(test: Callable[[Sequence[Finding]], bool], findings: Sequence[Finding]) -> bool:
    """Return whether `test` holds whichever household's findings are left out."""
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
