"""Computes a robust weighted mean of one chunk, which scales down very long updates and leaves out contradicting ones.

The *length* of an update is its Euclidean norm. The guards change the plain weighted mean in two ways:

- A long update is scaled down. With the usual weight, it may be twice as long as the median update, or long enough to
  move the mean by a quarter of that median, whichever is more. The part that is cut off is lost.
- The updates of a peer that contradicts all others (`judge.py`) are left out. They stay in that peer's residual, as if
  they were late.

An input can also be the mean of a whole group of peers. Averaging makes such a mean short, so it is judged by the mean
length of its updates, which travels with it.

Most peers may leave a chunk *idle*, for example the embedding of a language that they do not train. The median there
would silence the only peer that trained the chunk, and a median over busy peers alone would let a liar set its own
limit. In such a chunk, the same limits apply to each peer's longest recent chunk instead, its *peak* (`judge.Peaks`).

Shape letter: n elements of the chunk.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import (
    MIN_MAGNITUDE_AGREEMENT,
    Agreements,
    Judge,
    Pattern,
    magnitude_agreements,
    magnitude_pattern,
    structure_score,
)
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, add_weighted, sum_of_squares
from swarm.vector.threads import scratch

MAX_MEDIAN_LENGTHS = 2.0
"""The limit on an update's length, in median lengths. An update with k times the usual weight has more steps, and may
be sqrt(k) times longer still. Otherwise, many slow peers would scale down the updates of a few fast ones."""
MAX_SHARE = 0.25
"""An update may exceed that limit if it moves the round's mean by at most this share of the median length. This allows
for an owner's update, which carries the error of a whole mean (`delivery.py`) and so grows with the number of peers."""
_IDLE_SHARE = 1 / 8
"""Below this share of a trained length, a chunk counts as idle: it holds weight decay, old momentum or a few rows."""
_SIGNIFICANT_DEVIATIONS = 3.0
"""The number of standard deviations by which a cosine or a structure score must exceed that of noise."""
_UNRELATED_SHARE = 0.5
"""Magnitudes are unrelated to the others' below this share of the others' agreement. A negated update stays near 1."""
_STRUCTURED_SHARE = 0.3
"""An update with *structure* has rows and columns of different sizes, which noise lacks (`structure_score`). It is
credited at least this share of the others' agreement, so a peer is safe if a third of its chunks show structure."""
_TOLERATED_COSINE = -0.4
"""Down to this value, the cosine of an update with structure counts as 0. A peer raises the rows of its own tokens in
the model's head while all other languages lower them, which gives about -0.2 when bytes are the tokens."""

_Key = PeerId | int
"""Identifies an input of the mean: a single update by its peer, or a group's mean by a serial number. A `PeerId` is a
string, so `isinstance(key, str)` tests for a single update."""


@dataclass(frozen=True)
class _Input:
    """One input of the mean, which is a single update or a group's mean."""

    peers: Collection[PeerId]
    values: Vector | bytes
    """A copy of the encoded values, or the unquantised values of this peer's own update."""
    weight: int
    norm: float
    """The norm of `values`."""
    length: float
    """What the limits apply to: a single update's norm, or the mean norm of a group's updates."""
    peak: float
    """The length that this chunk would have if it were as large as its sender's peak."""
    may_be_noise: bool = False
    """Whether its peer adds noise for differential privacy."""
    pattern: Pattern | None = None
    """The pattern of its magnitudes. None for a group's mean, and for an update that may be noise."""
    factor: float = 1.0
    """The factor by which the guards scale it, in addition to its weight."""

    @property
    def pull(self) -> float:
        """How far this input moves the weighted sum."""
        return self.weight * self.factor * self.norm


@dataclass(frozen=True)
class Merged:
    """The mean of the updates that the guards have let count."""

    values_n: Vector
    length: float
    """The weighted mean length of the updates, after scaling."""
    own_factor: float
    """The factor by which this peer's own update was scaled, or 0 if it was left out or never added.

    It is also 0 if this update and most others are zeros, so that this peer does not carry the mean's quantisation
    error. In the next round that error would pass for a tiny update, and limit the peers that really train."""
    left_out: frozenset[PeerId]


class GuardedSum:
    """Collects the updates for one chunk, and merges them into a guarded mean.

    Updates are summed as they arrive, since the guards rarely intervene. They are also kept, so that `merge` can redo
    the sum with other factors.

    Args:
        codec: The encoding of the parts and sums.
        judge: This peer's evidence about other peers.
        weight: The total weight of the round's updates, including those in other groups.
        sum_n: The buffer for the sum, whose initial content does not matter.
        votes: Each peer's vote in medians, 1 by default. This must not depend on claimed tokens, or one peer with a
            large claim would be the median, and all honest updates would be scaled down to its length.
    """

    def __init__(
        self, codec: Codec, judge: Judge, weight: int, sum_n: Vector, votes: Mapping[PeerId, int] | None = None
    ) -> None:
        self._codec = codec
        self._judge = judge
        self._round_weight = weight
        self._votes = votes or {}
        self.sum_n = sum_n
        self._length_per_rms = math.sqrt(sum_n.size)
        self._inputs: dict[_Key, _Input] = {}
        self._summed_factors: dict[_Key, float] = {}
        """The inputs that are in `sum_n` at present, with the factors that they were added with."""
        self._own_peer: PeerId | None = None
        self._too_long: set[PeerId] = set()

    def add_part(
        self, peer: PeerId, data: Buffer, weight: int, *, may_be_noise: bool = False, max_rms: float = math.inf
    ) -> None:
        """Add one peer's encoded update.

        Args:
            peer: The sender.
            data: The encoded values, which the caller has validated. They are copied.
            weight: The update's weight in the mean.
            may_be_noise: Whether the peer adds noise for differential privacy.
            max_rms: An update above this root mean square is left out. Unlike the median, this limit works even if most
                updates are broken.
        """
        self._add_update(peer, bytes(data), weight, may_be_noise, max_rms)

    def add_own(
        self, peer: PeerId, x_n: Vector, weight: int, *, may_be_noise: bool = False, max_rms: float = math.inf
    ) -> None:
        """Add this peer's own update, unquantised and without copying it. It is judged like those of `add_part`."""
        self._own_peer = peer
        self._add_update(peer, x_n, weight, may_be_noise, max_rms)

    def add_mean(self, data: Buffer, weight: int, length: float, peers: Collection[PeerId] = ()) -> None:
        """Add the validated, encoded mean of a group of peers, whose updates have the mean length `length`."""
        norm = math.sqrt(sum_of_squares(self._decode(data)))
        mean = _Input(peers, bytes(data), weight, norm, length, self._update_peak(peers, length))
        self._add_input(len(self._inputs), mean)

    def merge(self, *, has_statistics: bool = False) -> Merged:
        """Apply the guards, and return the mean of the updates that count, in the memory of `sum_n`.

        A chunk with running statistics, such as those of batch normalisation, is no evidence for the judge, because a
        peer with different data pulls them against all other peers permanently.
        """
        counted = self._limit_and_sum(self._allowed_keys())
        if not has_statistics:
            self._report_to_judge(counted)
        if self._allowed_keys() != counted.keys():  # the judge has changed its verdict on a peer
            counted = self._limit_and_sum(self._allowed_keys())

        weight = sum(update.weight for update in counted.values())
        np.divide(self.sum_n, np.float32(weight), out=self.sum_n)
        length = sum(update.weight * update.factor * update.length for update in counted.values()) / weight
        left_out = frozenset(key for key in self._inputs.keys() - counted.keys() if isinstance(key, str))
        return Merged(self.sum_n, length, self._own_factor(counted), left_out)

    def products(self, along_n: Vector) -> dict[PeerId, tuple[float, float]]:
        """Return each counted peer's factor, and the inner product of its update with `along_n`. Call `merge` first.

        As in `wire.ChunkResult`, all peers of a group's mean get that mean's product, marked by a negative factor.
        """
        by_peer: dict[PeerId, tuple[float, float]] = {}
        for key, factor in self._summed_factors.items():
            update = self._inputs[key]
            product = float(np.dot(self._decode(update.values), along_n))
            marked_factor = factor if isinstance(key, str) else -factor
            by_peer |= dict.fromkeys(update.peers, (marked_factor, product))
        return by_peer

    # --- collecting ---------------------------------------------------------------------------------------------------

    def _add_update(
        self, peer: PeerId, values: Vector | bytes, weight: int, may_be_noise: bool, max_rms: float
    ) -> None:
        x_n = self._decode(values)
        norm = math.sqrt(sum_of_squares(x_n))
        if norm > max_rms * self._length_per_rms:
            self._too_long.add(peer)
            with self._judge.lock:
                self._judge.report_too_long(peer)

        pattern = None if may_be_noise else magnitude_pattern(x_n)
        peak = self._update_peak([peer], norm)
        self._add_input(peer, _Input([peer], values, weight, norm, norm, peak, may_be_noise, pattern))

    def _add_input(self, key: _Key, update: _Input) -> None:
        self._inputs[key] = update
        if not self._is_left_out(key):
            self._accumulate(key, update)

    def _update_peak(self, peers: Collection[PeerId], length: float) -> float:
        """Record a length in the peaks of these peers, and return their peak as a length of this chunk."""
        with self._judge.lock:
            return self._judge.peaks.observe(peers, length / self._length_per_rms) * self._length_per_rms

    def _decode(self, values: Vector | Buffer) -> Vector:
        """Return values as floats. Encoded ones go to this thread's scratch buffer, which the next call overwrites."""
        if isinstance(values, np.ndarray):
            return values
        x_n = scratch(self.sum_n.size)
        self._codec.decode_into(values, x_n, is_checked=True)
        return x_n

    def _accumulate(self, key: _Key, update: _Input) -> None:
        scale = update.weight * update.factor
        is_first = not self._summed_factors
        self._summed_factors[key] = update.factor
        if isinstance(update.values, bytes):
            self._codec.accumulate(update.values, self.sum_n.size, scale, self.sum_n, is_first, is_checked=True)
        elif is_first:
            np.multiply(update.values, np.float32(scale), out=self.sum_n)
        else:
            add_weighted(self.sum_n, update.values, np.float32(scale))

    # --- limiting lengths ---------------------------------------------------------------------------------------------

    def _allowed_keys(self) -> set[_Key]:
        """Return the inputs that are not left out, or all of them if none would remain."""
        allowed = {key for key in self._inputs if not self._is_left_out(key)}
        if not allowed:
            return set(self._inputs)
        return allowed

    def _is_left_out(self, key: _Key) -> bool:
        return isinstance(key, str) and (key in self._too_long or self._judge.leaves_out(key))

    def _limit_and_sum(self, allowed: Iterable[_Key]) -> dict[_Key, _Input]:
        """Return the allowed inputs with the factors that limit their lengths, and make `sum_n` exactly their sum."""
        inputs = {key: self._inputs[key] for key in allowed}
        median_length = self._median_length(inputs.values())
        median_peak = self._peak_if_idle(inputs.values())
        median_weight = self._median([(update, update.weight) for update in inputs.values()])

        counted: dict[_Key, _Input] = {}
        for key, update in inputs.items():
            relative_weight = max(1.0, update.weight / median_weight) if isinstance(key, str) else 1.0
            # The limit in median lengths. An update moves the round's mean by its length x weight / round weight.
            max_ratio = max(
                MAX_MEDIAN_LENGTHS * math.sqrt(relative_weight), MAX_SHARE * self._round_weight / update.weight
            )
            max_length = max_ratio * median_length
            factor = max_length / update.length if update.length > max_length else 1.0
            length = update.length
            usual_length = median_length

            # In an idle chunk, peaks are compared instead, so a peer whose updates are too long elsewhere gains nothing
            # here. Noise for privacy is not allowed this, because it fills all idle rows and would drown trained ones.
            if median_peak and factor < 1 and not (update.may_be_noise and median_length):
                factor = max(factor, min(1.0, max_ratio * median_peak / update.peak))
                length = update.peak
                usual_length = median_peak

            if isinstance(key, str) and usual_length > 0:
                with self._judge.lock:
                    self._judge.observe_length(key, length / usual_length, max_ratio)
            counted[key] = replace(update, factor=factor) if factor < 1 else update

        # The running sum was made without limits. Redo it only if an input has dropped out or has a new factor.
        if self._summed_factors != {key: update.factor for key, update in counted.items()}:
            self._summed_factors.clear()
            for key, update in counted.items():
                self._accumulate(key, update)
        return counted

    def _own_factor(self, counted: dict[_Key, _Input]) -> float:
        """Return the value for `Merged.own_factor`."""
        if self._own_peer is None or self._own_peer not in counted:
            return 0.0
        own = counted[self._own_peer]
        if not own.length and not self._median_length(counted.values()):
            return 0.0
        return own.factor

    def _peak_if_idle(self, inputs: Collection[_Input]) -> float:
        """Return the median peak if most peers left this chunk idle, and 0 otherwise."""
        median_length = self._median_length(inputs)
        presumed_peak = 0.0 if median_length else self._judge.peaks.presumed_rms * self._length_per_rms
        median_peak = self._median([(update, update.peak or presumed_peak) for update in inputs])
        return median_peak if median_length < _IDLE_SHARE * median_peak else 0.0

    def _median_length(self, inputs: Iterable[_Input]) -> float:
        return self._median([(update, update.length) for update in inputs])

    def _median(self, values: list[tuple[_Input, float]]) -> float:
        """Return the median of one value per input, in which each input counts by the votes of its peers."""
        ranked = sorted((value, self._votes_of(update), update.weight) for update, value in values)
        half_votes = sum(votes for _, votes, _ in ranked) / 2
        half_weight = sum(weight for _, _, weight in ranked) / 2

        votes_so_far = 0
        weight_so_far = 0
        for value, votes, weight in ranked:
            votes_so_far += votes
            weight_so_far += weight
            # Weight only breaks a tie in votes, so that one laptop does not limit the one GPU beside it.
            if (votes_so_far, weight_so_far) >= (half_votes, half_weight):
                return value
        return 0.0

    def _votes_of(self, update: _Input) -> int:
        votes = sum(self._votes.get(peer, 1) for peer in update.peers)
        return max(1, votes)

    # --- evidence for the judge ---------------------------------------------------------------------------------------

    def _report_to_judge(self, counted: dict[_Key, _Input]) -> None:
        """Tell the judge how well each single update agrees with the others, in direction and in magnitudes."""
        patterns = {
            key: update.pattern for key, update in self._inputs.items() if isinstance(key, str) and update.pattern
        }
        directions = self._direction_agreements(counted)
        magnitudes = magnitude_agreements(patterns, {peer for peer in patterns if peer in counted})

        # An update with rows and columns of its own is no noise, and may come from another language.
        for peer in self._structured_peers(patterns, magnitudes):
            agreement, among_others = magnitudes[peer]
            magnitudes[peer] = max(agreement, _STRUCTURED_SHARE * among_others), among_others
            if peer in directions:
                cosine, cosine_among_others = directions[peer]
                if _TOLERATED_COSINE < cosine < 0:
                    directions[peer] = 0.0, cosine_among_others

        # An update that points the same way as the others is not noise either. In a model's output layer, different
        # languages have little else in common. The cosine of two random vectors has the deviation 1 / sqrt(n).
        chance_cosine = _SIGNIFICANT_DEVIATIONS / self._length_per_rms
        for peer in magnitudes.keys() & directions.keys():
            agreement, among_others = magnitudes[peer]
            cosine, _ = directions[peer]
            magnitudes[peer] = max(agreement, cosine - chance_cosine), among_others

        excused = self._excused_peers(patterns, counted.values())
        with self._judge.lock:
            self._judge.observe_chunk(directions, magnitudes, excused)

    def _structured_peers(self, patterns: dict[PeerId, Pattern], magnitudes: Agreements) -> set[PeerId]:
        """Return the peers whose dense updates are large in unusual places, but have structure that noise lacks."""
        structured: set[PeerId] = set()
        for peer, (agreement, among_others) in magnitudes.items():
            is_unrelated = among_others > MIN_MAGNITUDE_AGREEMENT and agreement < _UNRELATED_SHARE * among_others
            if not is_unrelated or patterns[peer].is_sparse:
                continue
            # This test comes last, because it costs a Fourier transform.
            if structure_score(self._decode(self._inputs[peer].values)) > _SIGNIFICANT_DEVIATIONS:
                structured.add(peer)
        return structured

    def _excused_peers(self, patterns: dict[PeerId, Pattern], counted: Collection[_Input]) -> set[PeerId]:
        """Return the peers that may have trained different rows of this chunk than the others did."""
        by_sparsity = [update.pattern for update in counted if update.pattern]
        by_sparsity.sort(key=lambda pattern: pattern.untouched)
        if not by_sparsity or self._peak_if_idle(counted):
            return set(patterns)
        usual_pattern = by_sparsity[len(by_sparsity) // 2]
        median_length = self._median_length(counted)
        max_length = MAX_MEDIAN_LENGTHS * median_length

        # A new owner knows no peaks yet, but it can recognise idle peers by their nearly identical weight decay.
        short_patterns = [update.pattern for update in counted if update.pattern and update.length <= max_length]
        others_may_be_idle = any(map(Pattern.is_twin_of, short_patterns, short_patterns[1:]))

        excused: set[PeerId] = set()
        for peer, pattern in patterns.items():
            length = self._inputs[peer].length
            is_idle = length < _IDLE_SHARE * median_length
            is_busy_among_idle = others_may_be_idle and length > max_length
            if pattern.may_differ_from(usual_pattern) or is_idle or is_busy_among_idle:
                excused.add(peer)
        return excused

    def _direction_agreements(self, counted: dict[_Key, _Input]) -> dict[PeerId, tuple[float, float]]:
        """Return each single update's mean cosine with the other counted inputs, and their mean cosine with each other.

        The sum is S = sum of p_i u_i, with pulls p_i and unit vectors u_i. Both means, weighted by pulls, therefore
        follow from the update's inner product with S, without comparing any pairs.
        """
        sum_squared = sum_of_squares(self.sum_n)
        all_pulls = sum(update.pull for update in counted.values())
        all_pulls_squared = sum(update.pull**2 for update in counted.values())

        agreements: dict[PeerId, tuple[float, float]] = {}
        for key, update in self._inputs.items():
            if not isinstance(key, str) or update.norm == 0:
                continue
            own_pull = counted[key].pull if key in counted else 0.0
            other_pulls = all_pulls - own_pull
            other_pulls_squared = all_pulls_squared - own_pull * own_pull
            other_pairs = other_pulls * other_pulls - other_pulls_squared  # the sum of p_j p_k over j != k
            if other_pairs <= 1e-6 * all_pulls * all_pulls:
                continue  # a single other update could only agree with itself

            # projection = <u_i, S>, and other_sum_squared = |S - p_i u_i|^2.
            projection = float(np.dot(self._decode(update.values), self.sum_n)) / update.norm
            other_sum_squared = sum_squared - 2 * own_pull * projection + own_pull * own_pull
            with_others = (projection - own_pull) / other_pulls
            among_others = (other_sum_squared - other_pulls_squared) / other_pairs
            agreements[key] = with_others, among_others
        return agreements
