"""Turns the cosines of audits into verdicts. Pure.

An update agrees more with the gradients of the sequences that it was trained on than with those of other sequences from
the same shards. For any other vector the two kinds are alike, so its t statistic is about a standard normal one.

A low t alone proves nothing: the auditor may be broken, or the test too weak for this model and text. It counts against
a peer only as far as other peers have passed the same audit.

Shapes: S sequences, P peers.
"""

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarm.chain.seat import Standing
from swarm.identity.peer_id import PeerId

SEQUENCES = 32
"""Claimed sequences of each peer in an audit, and as many controls."""
PASSING_T = 3.0
_FAILING_T, _LEAST_EXPECTED_T = 1.5, 6.0
KEPT_FINDINGS = 8


class Finding(NamedTuple):
    """The result of one audit for one peer."""

    household: PeerId
    """Stands for all peers at the auditor's address."""
    t: float
    expected_t: float
    """That of an honest update with as many tokens, by the other peers of the audit; 0 if none of them has passed."""


def t_statistics(cosines_SP: NDArray[np.float64]) -> list[float]:
    """Each peer's t. The rows are the first peer's claimed sequences, its controls, and so on for the other peers."""
    found: list[float] = []
    for peer, own_SP in enumerate(np.split(cosines_SP, cosines_SP.shape[1])):
        # Some sequences agree with all updates. The other peers' cosines take that variance out.
        common = np.column_stack([np.ones(len(own_SP)), np.delete(own_SP, peer, axis=1)])
        both_S2 = np.column_stack([np.arange(len(own_SP)) < SEQUENCES, own_SP[:, peer]])
        is_claimed_S, rest_S = (both_S2 - common @ np.linalg.lstsq(common, both_S2)[0]).T
        along, lengths = float(is_claimed_S @ rest_S), float((is_claimed_S @ is_claimed_S) * (rest_S @ rest_S))
        found.append(along * math.sqrt((len(own_SP) - common.shape[1] - 1) / max(1e-18, lengths - along**2)))
    return found


def findings(household: PeerId, statistics: Sequence[float], tokens: Sequence[int]) -> list[Finding]:
    found: list[Finding] = []
    for peer, own in enumerate(statistics):
        # Each sequence is a smaller share of an update with more tokens.
        expected = [
            t * min(1.0, tokens[other] / tokens[peer]) ** 0.25
            for other, t in enumerate(statistics)
            if other != peer and t > PASSING_T
        ]
        found.append(Finding(household, own, median_low(expected or [0.0])))
    return found


def verdict(found: Sequence[Finding]) -> Standing | None:
    """The standing that follows even without the findings of any one household; None if there is none yet."""
    without = {_pooled([each for each in found if each.household != left.household]) for left in found}
    return without.pop() if len(without) == 1 else None


def _pooled(found: Sequence[Finding]) -> Standing | None:
    if sum(each.t for each in found) > PASSING_T * math.sqrt(len(found)):
        return Standing.CHECKED
    expected_t = math.hypot(*(each.expected_t for each in found))
    is_low = sum(each.t * each.expected_t for each in found) < _FAILING_T * expected_t
    return Standing.FAILED if is_low and expected_t > _LEAST_EXPECTED_T else None
