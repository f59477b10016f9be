"""Tells real updates from random noise, by the places in which their values are large.

Peers with different data produce updates that point in different directions, but that are large and small in related
places. The magnitudes of noise are unrelated to those of any other update. `update_agreement.py` uses this to find
peers that send noise, and allows for two kinds of honest update whose magnitudes are unrelated too:

- *Sparse* updates leave most elements untouched. Peers of different languages touch unrelated rows of an embedding.
- When training from scratch, especially with Muon, even the dense updates of two languages can be unrelated. Such an
  update still has *structure*: rows and columns of different sizes, which independent noise lacks.

Shape letters: n elements of the chunk, s elements of the sample, F frequencies.
"""

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Agreement
from swarm.vector.grid import Vector

_SAMPLE_ELEMENTS = 4096
"""Roughly how many elements of a chunk are sampled, if it has that many."""
_UNTOUCHED_BELOW = 0.05
"""An element is untouched below this share of the touched ones' magnitude. Weight decay keeps it from being zero."""
_SPARSE_SHARE = 0.5
"""An update is sparse if more than this share of its elements is untouched. Gaussian noise has 0.05."""
_PARTLY_SPARSE_SHARE = 0.2
_WEIGHT_DECAY_CORRELATION = 0.75
"""Weight decay alone gives every peer the same pattern, whose copies correlate above this even in int2."""


@dataclass(frozen=True)
class Pattern:
    """A sample of the magnitudes in one chunk of an update."""

    magnitudes_s: Vector
    """The sampled magnitudes, centred and normalised, so that the inner product of two is their correlation."""
    untouched_share: float
    """The share of elements that are nearly zero."""

    @property
    def is_sparse(self) -> bool:
        """Whether most elements are untouched."""
        return self.untouched_share > _SPARSE_SHARE

    def may_differ_from(self, typical: Pattern) -> bool:
        """Return whether enough rows are untouched for an honest pattern to be unrelated to the typical one."""
        return typical.is_sparse or min(self.untouched_share, typical.untouched_share) > _PARTLY_SPARSE_SHARE

    def is_nearly_identical(self, other: Pattern) -> bool:
        """Return whether two patterns are as similar as those of pure weight decay."""
        return float(np.dot(self.magnitudes_s, other.magnitudes_s)) > _WEIGHT_DECAY_CORRELATION


def sample_stride(elements: int) -> int:
    """Return the distance between the sampled elements of a chunk. It is odd, to cover all columns of a matrix."""
    return max(1, elements // _SAMPLE_ELEMENTS) | 1


def magnitude_pattern(values_s: Vector) -> Pattern | None:
    """Return the pattern of the values sampled from an update's chunk, or None if all their magnitudes are equal."""
    sample_s = np.abs(values_s)
    centred_s = sample_s - sample_s.mean()
    norm = float(np.linalg.norm(centred_s))
    if not norm > 0:
        return None

    # Weighting each magnitude by itself gives a mean in which untouched elements hardly count.
    touched_magnitude = float(np.dot(sample_s, sample_s)) / float(sample_s.sum())
    untouched_share = float(np.mean(sample_s < _UNTOUCHED_BELOW * touched_magnitude))
    return Pattern(centred_s / np.float32(norm), untouched_share)


def structure_score(values_n: Vector) -> float:
    """Return by how many standard deviations the spectrum of the magnitudes is less flat than that of noise.

    Rows and columns of different sizes cause spikes in this spectrum, whatever the width of the matrix. The signs would
    reveal nothing, because orthogonalising an update leaves them as uncorrelated as those of noise.
    """
    power_F = np.square(np.abs(np.fft.rfft(np.abs(values_n))[1:]), dtype=np.float64)
    total_power = float(power_F.sum())
    if not total_power > 0:
        return 0.0

    # The powers of noise are exponentially distributed, which gives this ratio the mean 2 and the variance 4 / F.
    ratio = power_F.size * float(np.dot(power_F, power_F)) / total_power**2
    return (ratio - 2) * math.sqrt(power_F.size) / 2


def magnitude_agreements(patterns: Mapping[PeerId, Pattern], counted: Set[PeerId]) -> dict[PeerId, Agreement]:
    """Return each pattern's mean correlation with the other counted ones, and their mean correlation with each other.

    The first value has no sign, because an update that is large where the others are small is related to them too.
    Peers with fewer than two others to compare with are omitted.

    Args:
        patterns: The pattern of each peer's update.
        counted: The peers whose updates are in the mean. Only they serve as the others.
    """
    counted_magnitudes = [patterns[peer].magnitudes_s for peer in patterns if peer in counted]
    if not counted_magnitudes:
        return {}

    # Patterns are unit vectors, so all sums of correlations follow from inner products with their sum.
    sum_s = np.sum(counted_magnitudes, axis=0)
    sum_squared = float(np.dot(sum_s, sum_s))
    agreements: dict[PeerId, Agreement] = {}
    for peer, pattern in patterns.items():
        times_in_sum = 1 if peer in counted else 0
        others = len(counted_magnitudes) - times_in_sum
        if others < 2:
            continue
        projection = float(np.dot(pattern.magnitudes_s, sum_s))
        # If the pattern u is in the sum S, the others' sum is S - u, and |S - u|^2 = |S|^2 - 2<u,S> + 1.
        # Subtracting each other pattern's product with itself, which is 1, leaves the sum over all pairs.
        other_sum_squared = sum_squared - times_in_sum * (2 * projection - 1)
        agreements[peer] = Agreement(
            with_others=abs(projection - times_in_sum) / others,
            among_others=(other_sum_squared - others) / (others * (others - 1)),
        )
    return agreements
