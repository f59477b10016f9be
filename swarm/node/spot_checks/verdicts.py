"""Turns the cosines of audits into verdicts. Pure.

An update agrees more with the gradients of the sequences that it was trained on than with those of other sequences from
the same shards. For any other vector the two kinds are alike, so its t statistic is about a standard normal one.

A low t alone proves nothing: the auditor may be broken, or the test too weak for this model and text. It counts against
a peer only as far as other peers have done better in the same audit.

Shapes: S sequences, P peers.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from statistics import median_low
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarm.chain.participant import Standing
from swarm.identity.peer_id import PeerId
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Vector, sum_of_squares

SEQUENCES = 32
"""Controls for each peer in an audit. It gets as many claimed sequences, if its update has so many."""
PASSING_T, _LUCK = 3.0, 1.5
_FAILING_SHARE, _MIN_EXPECTED_T = 0.2, 6.0
"""A peer fails with less than this share of the t that the other peers let expect, if that is at least so high."""
KEPT_FINDINGS = 16
_DECAY_COSINE = 0.7
"""Weight decay alone has a cosine of 1 with the weights, less the loss from quantising. Real steps have about 0."""


class Finding(NamedTuple):
    """The result of one audit for one peer."""

    household: frozenset[PeerId]
    """The peers at the auditor's address."""
    t: float
    expected_t: float
    """That of an honest update with as many tokens, by the other peers of the audit."""


def t_statistics(cosines_SP: NDArray[np.float64], rows: Sequence[int]) -> list[float]:
    """Each peer's t. The peers have so many `rows` one after the other: controls, and then claimed sequences."""
    found: list[float] = []
    for peer, own_SP in enumerate(np.split(cosines_SP, np.cumsum(rows[:-1], dtype=int))):
        # The other peers' cosines must not enter: whoever copies an update could then lower its author's t.
        groups = controls, claimed = own_SP[:SEQUENCES, peer], own_SP[SEQUENCES:, peer]
        variance = sum(each.size * each.var() for each in groups) / (len(own_SP) - 2)
        error = math.sqrt(variance / controls.size + variance / claimed.size)
        found.append(float(claimed.mean() - controls.mean()) / max(1e-9, error))
    return found


def make_findings(household: frozenset[PeerId], statistics: Sequence[float], tokens: Sequence[int]) -> list[Finding]:
    found: list[Finding] = []
    for peer, own in enumerate(statistics):
        # Each sequence is a smaller share of an update with more tokens.
        others = [(t, math.sqrt(min(1.0, each / tokens[peer]))) for t, each in zip(statistics, tokens, strict=True)]
        del others[peer]
        clear = [t * scale for t, scale in others if t > PASSING_T + _LUCK]
        # Without a clear pass the best t is probably lucky, and an honest peer could not live up to it.
        second_best = sorted([0.0, 0.0, *(t * scale for t, scale in others)])[-2]
        cautious = max([second_best, *((t - _LUCK) * scale for t, scale in others)])
        found.append(Finding(household, own, median_low(clear or [cautious])))
    return found


def find_decay_only_peers(
    codec: Codec, parts: Mapping[PeerId, Sequence[bytes]], weights: Sequence[Vector]
) -> set[PeerId]:
    """The peers whose parts are all zero or a multiple of the chunks' weights; none if most peers left the chunks idle.

    A trainer without gradients is fast, and its many claimed sequences would leave the t-test no power.
    """

    def is_decay(data: bytes, weights_n: Vector) -> bool:
        x_n = codec.decode(data, weights_n.size)
        return float(x_n @ weights_n) >= _DECAY_COSINE * math.sqrt(sum_of_squares(x_n) * sum_of_squares(weights_n))

    found = {peer for peer, own in parts.items() if all(map(is_decay, own, weights))}
    return found if 2 * len(found) < len(parts) else set()


def decide_standing(found: Sequence[Finding], before: Standing) -> Standing | None:
    """The standing that follows from the findings since the last verdict; None if it takes more.

    A change must follow even without the findings of any one household, so one person's auditors decide nothing.
    """
    if before is Standing.CHECKED and (_pass(found) or _pass(found[-1:])):
        return before
    if before is Standing.FAILED and not _pass(found):
        return before
    if _by_several(_pass, found):
        return Standing.CHECKED
    since_a_pass = list(takewhile(lambda each: each.t <= PASSING_T, reversed(found)))
    return Standing.FAILED if _by_several(_fail, since_a_pass) else None


def _by_several(test: Callable[[Sequence[Finding]], bool], found: Sequence[Finding]) -> bool:
    rests = ([each for each in found if each.household.isdisjoint(left.household)] for left in found)
    return bool(found) and all(map(test, rests))


def _pass(found: Sequence[Finding]) -> bool:
    return sum(each.t for each in found) > PASSING_T * math.sqrt(len(found))


def _fail(found: Sequence[Finding]) -> bool:
    whole = sum(each.expected_t**2 for each in found)
    return whole > _MIN_EXPECTED_T**2 and sum(each.t * each.expected_t for each in found) < _FAILING_SHARE * whole
