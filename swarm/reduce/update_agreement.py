"""Measures how well each update of one chunk agrees with the others, as evidence for the `Judge` (`judge.py`).

There are two measures. The agreement in *direction* is a cosine, which exposes a negated update. The agreement in
*magnitudes* is the correlation of absolute values (`magnitudes.py`), which exposes random noise.

An honest peer with unusual data, such as the only one with its language, can do badly on both. So the raw measures are
corrected in its favour wherever its update shows in some other way that it is no noise.

Shape letter: n elements of the chunk.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import MIN_MAGNITUDE_AGREEMENT, Agreement
from swarm.reduce.length_guard import IDLE_SHARE, MAX_MEDIAN_LENGTHS, LengthGuard
from swarm.reduce.magnitudes import Pattern, magnitude_agreements, structure_score
from swarm.reduce.mean_inputs import InputKey, MeanInput, decode_values, inner_product
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Vector, sum_of_squares

_SIGNIFICANT_DEVIATIONS = 3.0
"""By how many standard deviations a measure must exceed that of noise to count as real."""
_UNRELATED_SHARE = 0.5
"""An update's magnitudes are unrelated if they agree with the others by less than this share of the others' own
agreement. Those of a negated update stay near 1."""
_STRUCTURE_CREDIT = 0.3
"""The share of the others' agreement in magnitudes that an update with structure is credited with. It is three times
the judge's threshold for noise, so a peer is safe if a third of its chunks show structure."""
_TOLERATED_COSINE = -0.4
"""Down to this value, the cosine of an update with structure counts as 0. A peer raises the rows of its own tokens in
the output layer while all other languages lower them, which gives about -0.2 when bytes are the tokens."""
_NEGLIGIBLE_SHARE = 1e-6


@dataclass(frozen=True)
class SummedChunk:
    """One chunk's inputs and their sum, from which the evidence is measured."""

    inputs: Mapping[InputKey, MeanInput]
    """All inputs, including those that the guards leave out."""
    counted: Mapping[InputKey, MeanInput]
    """The inputs that are in the sum, with the factors that scale them."""
    sum_n: Vector
    codec: Codec

    def decode(self, mean_input: MeanInput) -> Vector:
        """Return an input's values as floats, which are valid until the next call."""
        return decode_values(self.codec, mean_input.values, self.sum_n.size)


@dataclass(frozen=True)
class Evidence:
    """What one chunk shows about the peers that sent single updates."""

    directions: dict[PeerId, Agreement]
    magnitudes: dict[PeerId, Agreement]
    excused: set[PeerId]
    """The peers that may have trained other rows than the rest, so that disagreeing in this chunk proves little."""


def measure_evidence(chunk: SummedChunk, guard: LengthGuard) -> Evidence:
    """Return the evidence from a chunk. `guard` is the one that has scaled its counted inputs."""
    patterns: dict[PeerId, Pattern] = {}
    for update in chunk.inputs.values():
        if update.author is not None and update.pattern is not None:
            patterns[update.author] = update.pattern

    directions = _direction_agreements(chunk)
    magnitudes = magnitude_agreements(patterns, {peer for peer in patterns if peer in chunk.counted})

    # An update with structure, meaning rows and columns of different sizes, is no noise. It may be of another language.
    for peer in _unrelated_but_structured(chunk, patterns, magnitudes):
        magnitudes[peer] = magnitudes[peer].raised_to(_STRUCTURE_CREDIT * magnitudes[peer].among_others)
        if peer in directions and _TOLERATED_COSINE < directions[peer].with_others < 0:
            directions[peer] = directions[peer].raised_to(0.0)

    # An update that points the same way as the others is no noise either. In a model's output layer, different
    # languages have little else in common. The cosine of two random vectors has the deviation 1 / sqrt(n).
    chance_cosine = _SIGNIFICANT_DEVIATIONS / math.sqrt(chunk.sum_n.size)
    for peer in magnitudes.keys() & directions.keys():
        magnitudes[peer] = magnitudes[peer].raised_to(directions[peer].with_others - chance_cosine)

    return Evidence(directions, magnitudes, _excused_peers(chunk, patterns, guard))


def _direction_agreements(chunk: SummedChunk) -> dict[PeerId, Agreement]:
    """Return each single update's mean cosine with the other counted inputs, and their mean cosine with each other.

    Write the chunk's sum as S = sum of p_i u_i, where u_i is an input's unit vector, and its *pull* p_i is how far it
    moves the sum. Both mean cosines, weighted by pulls, then follow from <u_i, S>, without comparing any pairs.
    """
    pulls = {key: counted.weight * counted.factor * counted.norm for key, counted in chunk.counted.items()}
    all_pulls = sum(pulls.values())
    all_pulls_squared = sum(pull**2 for pull in pulls.values())
    sum_squared = sum_of_squares(chunk.sum_n)

    agreements: dict[PeerId, Agreement] = {}
    for update in chunk.inputs.values():
        if update.author is None or update.norm == 0:
            continue
        own_pull = pulls.get(update.author, 0.0)
        other_pulls = all_pulls - own_pull
        other_pulls_squared = all_pulls_squared - own_pull * own_pull
        other_pairs = other_pulls * other_pulls - other_pulls_squared  # the sum of p_j p_k over j != k
        if other_pairs <= _NEGLIGIBLE_SHARE * all_pulls * all_pulls:
            continue  # a single other update could only agree with itself

        # projection = <u_i, S>, and other_sum_squared = |S - p_i u_i|^2.
        projection = inner_product(chunk.codec, update.values, chunk.sum_n) / update.norm
        other_sum_squared = sum_squared - 2 * own_pull * projection + own_pull * own_pull
        agreements[update.author] = Agreement(
            with_others=(projection - own_pull) / other_pulls,
            among_others=(other_sum_squared - other_pulls_squared) / other_pairs,
        )
    return agreements


def _unrelated_but_structured(
    chunk: SummedChunk, patterns: Mapping[PeerId, Pattern], magnitudes: Mapping[PeerId, Agreement]
) -> set[PeerId]:
    """Return the peers whose dense updates are large in unusual places, but have structure that noise lacks."""
    structured: set[PeerId] = set()
    for peer, (with_others, among_others) in magnitudes.items():
        is_unrelated = among_others > MIN_MAGNITUDE_AGREEMENT and with_others < _UNRELATED_SHARE * among_others
        if not is_unrelated or patterns[peer].is_sparse:
            continue
        # This test comes last, because it costs a Fourier transform.
        if structure_score(chunk.decode(chunk.inputs[peer])) > _SIGNIFICANT_DEVIATIONS:
            structured.add(peer)
    return structured


def _excused_peers(chunk: SummedChunk, patterns: Mapping[PeerId, Pattern], guard: LengthGuard) -> set[PeerId]:
    """Return the peers that may have trained different rows of this chunk than the others did.

    A peer is *idle* in a chunk if it has hardly trained it. If most peers are, all of them are excused.
    """
    counted = chunk.counted.values()
    by_sparsity = [update.pattern for update in counted if update.pattern]
    by_sparsity.sort(key=lambda pattern: pattern.untouched_share)
    if not by_sparsity or guard.is_chunk_idle:
        return set(patterns)
    typical_pattern = by_sparsity[len(by_sparsity) // 2]

    # The guard needs earlier rounds to recognise an idle chunk. Without them, idle peers still show by their nearly
    # identical updates, which hold only weight decay.
    max_length = MAX_MEDIAN_LENGTHS * guard.median_length
    short_patterns = [update.pattern for update in counted if update.pattern and update.length <= max_length]
    others_may_be_idle = any(first.is_nearly_identical(second) for first, second in pairwise(short_patterns))

    excused: set[PeerId] = set()
    for peer, pattern in patterns.items():
        length = chunk.inputs[peer].length
        is_idle = length < IDLE_SHARE * guard.median_length
        is_busy_among_idle = others_may_be_idle and length > max_length
        if pattern.may_differ_from(typical_pattern) or is_idle or is_busy_among_idle:
            excused.add(peer)
    return excused
