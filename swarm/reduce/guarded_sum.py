"""Computes a weighted mean of one chunk that a faulty or malicious peer cannot spoil.

Two *guards* change the plain weighted mean:

- An update that is much longer than the median one is scaled down (`length_guard.py`). What is cut off is lost.
- The updates of a peer that keeps contradicting all others are left out. They stay in that peer's residual, as if they
  were late. The `Judge` decides this over many chunks, from the evidence that each of them yields
  (`update_agreement.py`).

The *length* of an update is its Euclidean norm. Besides single updates, the inputs may be the means of whole groups of
peers (`mean_inputs.py`).

Shape letters: n elements of the chunk, s elements of a sample.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Judge
from swarm.reduce.length_guard import LengthGuard
from swarm.reduce.magnitudes import magnitude_pattern
from swarm.reduce.mean_inputs import InputKey, MeanInput, inner_product, norm_and_sample
from swarm.reduce.update_agreement import SummedChunk, measure_evidence
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, add_weighted


@dataclass(frozen=True)
class Merged:
    """The mean of the updates that the guards have let count."""

    values_n: Vector
    length: float
    """The weighted mean length of the updates, after scaling."""
    own_factor: float
    """The factor with which this peer's own update is in the mean, or 0 if it is not in it. Only with a factor above 0
    does this peer add the mean's quantisation error to its next update (`delivery.py`)."""
    left_out: frozenset[PeerId]


@dataclass(frozen=True)
class InnerProduct:
    """The inner product of one input with a given vector, by which other peers can check the mean."""

    value: float
    factor: float
    """The factor by which the guards have scaled the input."""
    is_of_group: bool
    """Whether the input is a group's mean, so that all peers of that group share this product."""


def _new_buffer(elements: int) -> Vector:
    return np.empty(elements, np.float32)


class GuardedSum:
    """Collects the updates for one chunk, and merges them into a guarded mean.

    Updates are summed as they arrive, since the guards rarely intervene. They are also kept, so that `merge` can redo
    the sum with other factors. They are not copied, so their memory must not change while this object is in use.

    Args:
        codec: The encoding of the inputs.
        judge: This peer's evidence about other peers.
        weight: The total weight of the round's updates, including those in other groups.
        elements: The length of the chunk.
        votes: Each peer's weight in medians, 1 by default. This must not depend on claimed tokens, or one peer with a
            large claim would be the median, and all honest updates would be scaled down to its length.
        bounds_claims: `Run.bounds_claims`, under which a larger weight does not raise the limit on an update's norm.
        roster_indices: If given, `merge` sums the updates in this order instead, so that the mean has the same bits as
            that of `exact_mean.average`.
        allocate: Returns a buffer of this many elements for the sum, whose initial content does not matter.
    """

    def __init__(
        self,
        codec: Codec,
        judge: Judge,
        weight: int,
        elements: int,
        votes: Mapping[PeerId, int] | None = None,
        *,
        bounds_claims: bool = False,
        roster_indices: Mapping[PeerId, int] | None = None,
        allocate: Callable[[int], Vector] = _new_buffer,
    ) -> None:
        self._codec = codec
        self._judge = judge
        self._round_weight = weight
        self._votes = votes or {}
        self._bounds_claims = bounds_claims
        self._roster_indices = roster_indices
        self.elements = elements
        self._allocate = allocate
        self._sum_n: Vector | None = None
        self._length_per_rms = math.sqrt(elements)
        """Converts a root mean square to a length."""
        self._inputs: dict[InputKey, MeanInput] = {}
        self._summed_factors: dict[InputKey, float] = {}
        """The inputs that are in `sum_n` at present, with the factors that they were added with."""
        self._own_peer: PeerId | None = None
        self._above_max_rms: set[PeerId] = set()

    @property
    def sum_n(self) -> Vector:
        """The buffer for the sum. It is allocated late, because most open chunks only wait for their last update."""
        if self._sum_n is None:
            self._sum_n = self._allocate(self.elements)
        return self._sum_n

    # --- collecting ---------------------------------------------------------------------------------------------------

    def add_part(
        self, peer: PeerId, data: Buffer, weight: int, *, may_be_noise: bool = False, max_rms: float = math.inf
    ) -> None:
        """Add one peer's encoded update.

        Args:
            peer: The sender.
            data: The encoded values, which the caller has validated.
            weight: The update's weight in the mean.
            may_be_noise: Whether the peer adds noise for differential privacy.
            max_rms: An update above this root mean square is left out. Unlike the median, this limit works even if most
                updates are broken.
        """
        self._add_update(peer, data, weight, may_be_noise=may_be_noise, max_rms=max_rms)

    def add_own(
        self, peer: PeerId, x_n: Vector | Buffer, weight: int, *, may_be_noise: bool = False, max_rms: float = math.inf
    ) -> None:
        """Add this peer's own update, encoded or not. It is judged like those of `add_part`."""
        self._own_peer = peer
        self._add_update(peer, x_n, weight, may_be_noise=may_be_noise, max_rms=max_rms)

    def add_mean(self, data: Buffer, weight: int, length: float, peers: Collection[PeerId] = ()) -> None:
        """Add the validated, encoded mean of a group of peers, whose updates have the mean length `length`."""
        norm, _ = norm_and_sample(self._codec, data, self.elements)
        group_mean = MeanInput(
            author=None,
            peers=peers,
            values=data,
            weight=weight,
            votes=self._votes_of(peers),
            norm=norm,
            length=length,
            peak=self._record_peak(peers, length),
        )
        serial_number = len(self._inputs)
        self._add_input(serial_number, group_mean)

    def _add_update(
        self, peer: PeerId, values: Vector | Buffer, weight: int, *, may_be_noise: bool, max_rms: float
    ) -> None:
        norm, sample_s = norm_and_sample(self._codec, values, self.elements)
        if norm > max_rms * self._length_per_rms:
            self._above_max_rms.add(peer)
            with self._judge.lock:
                self._judge.report_too_long(peer)

        update = MeanInput(
            author=peer,
            peers=[peer],
            values=values,
            weight=weight,
            votes=self._votes_of([peer]),
            norm=norm,
            length=norm,
            may_be_noise=may_be_noise,
            pattern=None if may_be_noise else magnitude_pattern(sample_s),
            peak=self._record_peak([peer], norm),
        )
        self._add_input(peer, update)

    def _add_input(self, key: InputKey, mean_input: MeanInput) -> None:
        self._inputs[key] = mean_input
        if self._roster_indices is None and not self._is_left_out(key):
            self._accumulate(key, mean_input)

    def _votes_of(self, peers: Collection[PeerId]) -> int:
        return max(1, sum(self._votes.get(peer, 1) for peer in peers))

    def _record_peak(self, peers: Collection[PeerId], length: float) -> float:
        """Record a chunk of these peers, and return the length of their largest recent one (`peaks.py`)."""
        with self._judge.lock:
            return self._judge.peaks.observe(peers, length / self._length_per_rms) * self._length_per_rms

    def _accumulate(self, key: InputKey, mean_input: MeanInput) -> None:
        """Add an input to `sum_n`. The first one overwrites the buffer."""
        values = mean_input.values
        scale = mean_input.weight * mean_input.factor
        is_first = not self._summed_factors
        self._summed_factors[key] = mean_input.factor
        if not isinstance(values, np.ndarray):
            self._codec.accumulate(values, self.elements, scale, self.sum_n, is_first, is_checked=True)
        elif is_first:
            np.multiply(values, np.float32(scale), out=self.sum_n)
        else:
            add_weighted(self.sum_n, values, np.float32(scale))

    # --- merging ------------------------------------------------------------------------------------------------------

    def merge(self, *, has_statistics: bool = False) -> Merged:
        """Apply the guards, and return the mean of the updates that count, in the memory of `sum_n`.

        Args:
            has_statistics: Whether the chunk holds running statistics, such as those of batch normalisation. It is then
                no evidence for the judge, because a peer with different data pulls them against all others permanently.
        """
        counted, guard = self._scale_and_sum()
        if not has_statistics:
            evidence = measure_evidence(SummedChunk(self._inputs, counted, self.sum_n, self._codec), guard)
            with self._judge.lock:
                self._judge.observe_chunk(evidence.directions, evidence.magnitudes, evidence.excused)
        if self._allowed_keys() != counted.keys():  # the judge has changed its verdict on a peer
            counted, guard = self._scale_and_sum()

        weight = sum(update.weight for update in counted.values())
        np.divide(self.sum_n, np.float32(weight), out=self.sum_n)
        length = sum(update.weight * update.factor * update.length for update in counted.values()) / weight
        uncounted = (update for key, update in self._inputs.items() if key not in counted)
        left_out = frozenset(update.author for update in uncounted if update.author is not None)
        return Merged(self.sum_n, length, self._own_factor(counted, guard), left_out)

    def counted_inputs(self) -> dict[frozenset[PeerId], MeanInput]:
        """Return the inputs that are in the mean with their factors, by their peers. Call `merge` first."""
        counted = (replace(self._inputs[key], factor=factor) for key, factor in self._summed_factors.items())
        return {frozenset(mean_input.peers): mean_input for mean_input in counted}

    def products(self, along_n: Vector) -> dict[PeerId, InnerProduct]:
        """Return the inner product of each counted peer's input with `along_n`. Call `merge` first."""
        by_peer: dict[PeerId, InnerProduct] = {}
        for key, factor in self._summed_factors.items():
            mean_input = self._inputs[key]
            value = inner_product(self._codec, mean_input.values, along_n)
            product = InnerProduct(value, factor, is_of_group=mean_input.author is None)
            by_peer |= dict.fromkeys(mean_input.peers, product)
        return by_peer

    def _allowed_keys(self) -> set[InputKey]:
        """Return the inputs that are not left out, or all of them if none would remain."""
        allowed = {key for key in self._inputs if not self._is_left_out(key)}
        if not allowed:
            return set(self._inputs)
        return allowed

    def _is_left_out(self, key: InputKey) -> bool:
        """Return whether an input is kept out of the mean. A group's mean never is."""
        author = self._inputs[key].author
        return author is not None and (author in self._above_max_rms or self._judge.leaves_out(author))

    def _scale_and_sum(self) -> tuple[dict[InputKey, MeanInput], LengthGuard]:
        """Make `sum_n` the sum of the allowed inputs. Return them with their factors, and the guard that set them."""
        allowed = {key: self._inputs[key] for key in self._allowed_keys()}
        presumed_peak = self._judge.peaks.presumed_rms * self._length_per_rms
        guard = LengthGuard(allowed.values(), self._round_weight, presumed_peak, bounds_claims=self._bounds_claims)
        counted = {key: self._scale(mean_input, guard) for key, mean_input in allowed.items()}

        # A running sum was made without limits. Redo it only if an input has dropped out or has a new factor.
        if self._summed_factors != {key: mean_input.factor for key, mean_input in counted.items()}:
            self._summed_factors.clear()
            for key in self._summing_order(counted):
                self._accumulate(key, counted[key])
        return counted, guard

    def _summing_order(self, inputs: Mapping[InputKey, MeanInput]) -> list[InputKey]:
        roster_indices = self._roster_indices
        if roster_indices is None:
            return list(inputs)
        return sorted(inputs, key=lambda key: min(roster_indices[peer] for peer in inputs[key].peers))

    def _scale(self, mean_input: MeanInput, guard: LengthGuard) -> MeanInput:
        """Return an input with the factor that limits its length, and let the judge know how long it was."""
        scaling = guard.scaling_of(mean_input)
        if mean_input.author is not None and scaling.median_size > 0:
            with self._judge.lock:
                self._judge.observe_length(mean_input.author, scaling.size / scaling.median_size, scaling.max_ratio)
        return replace(mean_input, factor=scaling.factor) if scaling.factor < 1 else mean_input

    def _own_factor(self, counted: dict[InputKey, MeanInput], guard: LengthGuard) -> float:
        """Return the value for `Merged.own_factor`."""
        if self._own_peer is None or self._own_peer not in counted:
            return 0.0
        own_update = counted[self._own_peer]
        # If this update and most others are zeros, this peer must not carry the mean's quantisation error. In the next
        # round that error would pass for a tiny update, become the median, and limit the peers that really train.
        if own_update.length == 0 and guard.median_length == 0:
            return 0.0
        return own_update.factor
