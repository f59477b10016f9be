"""A weighted mean of one chunk's updates that limits very long updates and leaves out contradicting ones.

A usual update counts for at most twice the median length, or for a quarter of the mean; no residual keeps the rest.
Updates of a peer that contradicts all others count for nothing (`judge`): like late ones, they stay in that peer's
residual. Otherwise this is the plain weighted mean. A group's mean goes up with the mean length of its updates, because
a mean of many updates is short by itself.

In a chunk that most peers left idle, the same limits hold for each peer's longest recent chunk instead (`peaks`).
The median there would silence the only peer that trained it, and a median of busy peers would let a liar set its limit.

Shape letter: n elements of the chunk.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import ALIKE, Agreements, Judge, Pattern, likenesses, pattern, structure_score
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, add_weighted, squares
from swarm.vector.turns import scratch

MAX_LENGTHS = 2.0
"""An update may be this many median lengths long. One with k times the usual weight has more steps, and may be
sqrt(k) times longer still. Otherwise many slow peers would cut down the updates of a few fast ones."""
MAX_SHARE = 0.25
"""An update may also be longer, if it moves the round's mean by at most this share of the median length. An owner's
update carries the loss of a whole mean (`swarm.reduce.delivery`), which grows with the number of peers."""
_IDLE = 1 / 8
"""A length below this share of a trained one counts as idle: weight decay, old momentum, or a few rows."""
_CHANCE = 3.0
"""Standard deviations by which a cosine or a structure must exceed that of noise."""
_UNRELATED = 0.5
"""An update's magnitudes are unrelated to the others' below this share of their agreement. Negating keeps it near 1."""
_STRUCTURED = 0.3
"""The least share that a structured update gets. It suffices if a third of a peer's chunks show structure."""
_OPPOSED = -0.4
"""A structured update's cosine counts as 0 down to this. Its peer raises the rows of its tokens in the model's head,
and all other languages lower them. That gives about -0.2 with bytes as tokens."""

_Key = PeerId | int
"""A peer, or the number of a group's mean."""


@dataclass(frozen=True)
class _Given:
    """One update, or a group's mean."""

    peers: Collection[PeerId]
    values: Vector | bytes
    """Encoded, except this peer's own."""
    weight: int
    norm: float
    length: float
    """A single update's norm, or the mean length of a group's updates."""
    peak: float
    """The length that this chunk would have at its sender's peak."""
    may_be_noise: bool = False
    pattern: Pattern | None = None
    """The pattern of its magnitudes; None for updates that may be noise, and for groups' means."""
    factor: float = 1.0
    """Scale in the sum, besides the weight."""

    @property
    def pull(self) -> float:
        """How far this update moves the sum."""
        return self.weight * self.factor * self.norm


@dataclass(frozen=True)
class Merged:
    """The mean of the updates that count."""

    values_n: Vector
    length: float
    """Mean length of the updates after scaling."""
    own_factor: float
    """Factor by which this peer's own update counts; 0 if it does not, or if there was no `add_own`.

    It is also 0 for zeros among mostly zeros, so that this peer does not carry the loss from quantising the mean.
    That loss would pass for a tiny update in the next round, and limit the peers that train."""
    left_out: frozenset[PeerId]


class GuardedSum:
    """The updates of one chunk."""

    def __init__(
        self, codec: Codec, judge: Judge, weight: int, sum_n: Vector, votes: Mapping[PeerId, int] | None = None
    ) -> None:
        """`weight` is that of all updates of the round, also of those in other groups.

        `sum_n` may hold anything at first. `votes` weigh peers in medians, by default equally. Claimed tokens must not:
        one peer with a large claim would be the median, and all honest updates would be cut down to its length.
        """
        self._codec = codec
        self._judge = judge
        self._weight, self._votes = weight, votes or {}
        self.sum_n = sum_n
        self._length_per_rms = math.sqrt(sum_n.size)
        self._given: dict[_Key, _Given] = {}
        self._summed: dict[_Key, float] = {}
        """Updates in `sum_n`, with their factors. The judge may change its mind after an update was added."""
        self._own: PeerId | None = None
        self._too_long: set[PeerId] = set()

    def add_part(
        self, peer: PeerId, data: Buffer, weight: int, *, may_be_noise: bool = False, most_rms: float = math.inf
    ) -> None:
        """Adds a single encoded update. Its bytes were checked.

        `may_be_noise` is for peers that add noise for differential privacy. An update above `most_rms` is left out,
        even if most are: the median would be a broken one's.
        """
        norm = math.sqrt(squares(x_n := self._decoded(data)))
        self._note_length(peer, norm, most_rms)
        found = None if may_be_noise else pattern(x_n)
        self._take(peer, _Given([peer], bytes(data), weight, norm, norm, self._peak([peer], norm), may_be_noise, found))

    def add_own(
        self, peer: PeerId, x_n: Vector, weight: int, *, may_be_noise: bool = False, most_rms: float = math.inf
    ) -> None:
        """Adds this peer's own update unquantised. It is judged like all others."""
        norm = math.sqrt(squares(x_n))
        self._own = peer
        self._note_length(peer, norm, most_rms)
        found = None if may_be_noise else pattern(x_n)
        self._take(peer, _Given([peer], x_n, weight, norm, norm, self._peak([peer], norm), may_be_noise, found))

    def add_mean(self, data: Buffer, weight: int, length: float, peers: Collection[PeerId] = ()) -> None:
        """Adds the encoded mean of a group of `peers`. Its bytes were checked."""
        norm = math.sqrt(squares(self._decoded(data)))
        self._take(len(self._given), _Given(peers, bytes(data), weight, norm, length, self._peak(peers, length)))

    def merge(self, *, has_statistics: bool = False) -> Merged:
        """The mean of all updates that count, in the memory of `sum_n`.

        Running statistics are no evidence for the judge: a peer with other data pulls them against all others for good.
        """
        counted = self._bounded(self._allowed())
        if not has_statistics:
            self._show_judge(counted)
        if self._allowed() != counted.keys():
            counted = self._bounded(self._allowed())
        weight = sum(given.weight for given in counted.values())
        np.divide(self.sum_n, np.float32(weight), out=self.sum_n)
        length = sum(given.weight * given.factor * given.length for given in counted.values()) / weight
        own = None if self._own is None else counted.get(self._own)
        own_factor = own.factor if own is not None and (own.length or self._median_length(counted.values())) else 0.0
        left_out = frozenset(key for key in self._given.keys() - counted.keys() if isinstance(key, str))
        return Merged(self.sum_n, length, own_factor, left_out)

    def products(self, along_n: Vector) -> dict[PeerId, tuple[float, float]]:
        """After `merge`, each counted peer's factor and its update's inner product, as in `wire.ChunkResult`."""
        found: dict[PeerId, tuple[float, float]] = {}
        for key, factor in self._summed.items():
            product = float(np.dot(self._decoded(self._given[key].values), along_n))
            found |= dict.fromkeys(self._given[key].peers, (factor if isinstance(key, str) else -factor, product))
        return found

    def _note_length(self, peer: PeerId, norm: float, most_rms: float) -> None:
        if norm > most_rms * self._length_per_rms:
            self._too_long.add(peer)
            with self._judge.lock:
                self._judge.found_too_long(peer)

    def _take(self, key: _Key, given: _Given) -> None:
        self._given[key] = given
        if not self._is_left_out(key):
            self._add(key, given)

    def _peak(self, peers: Collection[PeerId], length: float) -> float:
        with self._judge.lock:
            return self._judge.peaks.see(peers, length / self._length_per_rms) * self._length_per_rms

    def _allowed(self) -> set[_Key]:
        """All updates that the judge does not leave out; all if none would remain."""
        return {key for key in self._given if not self._is_left_out(key)} or set(self._given)

    def _is_left_out(self, key: _Key) -> bool:
        return isinstance(key, str) and (key in self._too_long or self._judge.leaves_out(key))

    def _bounded(self, allowed: Iterable[_Key]) -> dict[_Key, _Given]:
        """Scales down allowed updates that are too long. Then `sum_n` is the sum of exactly the allowed ones."""
        given = {key: self._given[key] for key in allowed}
        median, peak = self._median_length(given.values()), self._peak_if_idle(given.values())
        usual_weight = self._median([(one, one.weight) for one in given.values()])
        counted: dict[_Key, _Given] = {}
        for key, one in given.items():
            faster = max(1.0, one.weight / usual_weight) if isinstance(key, str) else 1.0
            most = max(MAX_LENGTHS * math.sqrt(faster), MAX_SHARE * self._weight / one.weight)
            factor = most * median / one.length if one.length > most * median else 1.0
            length, usual = one.length, median
            # Noise for privacy fills all idle rows, and would drown the few trained ones.
            if peak and factor < 1 and not (one.may_be_noise and median):
                # by its peak, so that a peer that is too loud elsewhere gains nothing here
                factor = max(factor, min(1.0, most * peak / one.peak))
                length, usual = one.peak, peak
            if isinstance(key, str) and usual > 0:
                with self._judge.lock:
                    self._judge.measured(key, length / usual, most)
            counted[key] = replace(one, factor=factor) if factor < 1 else one
        if self._summed != {key: one.factor for key, one in counted.items()}:
            self._summed.clear()
            for key, one in counted.items():
                self._add(key, one)
        return counted

    def _peak_if_idle(self, given: Collection[_Given]) -> float:
        """The median peak if most peers left this chunk idle, or else 0."""
        median = self._median_length(given)
        presumed = 0.0 if median else self._judge.peaks.presumed_rms * self._length_per_rms
        peak = self._median([(one, one.peak or presumed) for one in given])
        return peak if median < _IDLE * peak else 0.0

    def _show_judge(self, counted: dict[_Key, _Given]) -> None:
        patterns = {key: one.pattern for key, one in self._given.items() if isinstance(key, str) and one.pattern}
        cosines, alike = self._cosines(counted), likenesses(patterns, {key for key in patterns if key in counted})
        for peer in self._structured(patterns, alike):
            likeness, others = alike[peer]
            alike[peer] = max(likeness, _STRUCTURED * others), others
            if peer in cosines and _OPPOSED < cosines[peer][0] < 0:
                cosines[peer] = 0.0, cosines[peer][1]
        # An update that points the others' way is no noise. In a model's head, languages share little else.
        for peer in alike.keys() & cosines.keys():
            likeness, others = alike[peer]
            alike[peer] = max(likeness, cosines[peer][0] - _CHANCE / self._length_per_rms), others
        excused = self._excused(patterns, counted.values())
        with self._judge.lock:
            self._judge.see(cosines, alike, excused)

    def _structured(self, patterns: dict[PeerId, Pattern], alike: Agreements) -> set[PeerId]:
        """Peers whose dense updates are large in other places than the rest's, and have structure that noise lacks."""
        return {
            peer
            for peer, (likeness, others) in alike.items()
            if others > ALIKE
            and likeness < _UNRELATED * others
            and not patterns[peer].is_sparse
            and structure_score(self._decoded(self._given[peer].values))
            > _CHANCE  # last, since it costs a Fourier transform
        }

    def _excused(self, patterns: dict[PeerId, Pattern], counted: Collection[_Given]) -> set[PeerId]:
        """Peers that may have trained other rows of this chunk than the rest did."""
        ranked = sorted((one.pattern for one in counted if one.pattern), key=lambda each: each.untouched)
        if not ranked or self._peak_if_idle(counted):
            return set(patterns)
        median, usual = self._median_length(counted), ranked[len(ranked) // 2]
        # A new owner knows no peaks yet, but sees that idle peers give the same weight decay.
        short = [one.pattern for one in counted if one.pattern and one.length <= MAX_LENGTHS * median]
        may_be_decay = any(map(Pattern.is_twin_of, short, short[1:]))
        return {
            peer
            for peer, own in patterns.items()
            if own.may_differ_from(usual)
            or self._given[peer].length < _IDLE * median
            or (may_be_decay and self._given[peer].length > MAX_LENGTHS * median)
        }

    def _cosines(self, counted: dict[_Key, _Given]) -> dict[PeerId, tuple[float, float]]:
        """For each single update: its mean cosine with the others that count, and the others' among themselves."""
        found: dict[PeerId, tuple[float, float]] = {}
        whole = squares(self.sum_n)
        pulls = sum(one.pull for one in counted.values())
        pulls_squared = sum(one.pull**2 for one in counted.values())
        for key, one in self._given.items():
            if not isinstance(key, str) or one.norm == 0:
                continue
            own = counted[key].pull if key in counted else 0.0
            others, others_squared = pulls - own, pulls_squared - own * own
            pairs = others * others - others_squared
            if pairs <= 1e-6 * pulls * pulls:
                continue  # a single other update could only agree with itself
            along = float(np.dot(self._decoded(one.values), self.sum_n)) / one.norm
            rest = whole - 2 * own * along + own * own
            found[key] = (along - own) / others, (rest - others_squared) / pairs
        return found

    def _decoded(self, values: Vector | Buffer) -> Vector:
        if isinstance(values, np.ndarray):
            return values
        self._codec.decode_into(values, x_n := scratch(self.sum_n.size), is_checked=True)
        return x_n

    def _add(self, key: _Key, given: _Given) -> None:
        times, is_first = given.weight * given.factor, not self._summed
        self._summed[key] = given.factor
        if isinstance(given.values, bytes):
            self._codec.accumulate(given.values, self.sum_n.size, times, self.sum_n, is_first, is_checked=True)
        elif is_first:
            np.multiply(given.values, np.float32(times), out=self.sum_n)
        else:
            add_weighted(self.sum_n, given.values, np.float32(times))

    def _median_length(self, given: Iterable[_Given]) -> float:
        return self._median([(one, one.length) for one in given])

    def _median(self, figures: list[tuple[_Given, float]]) -> float:
        """The median by votes. Weight only breaks a tie, so that one laptop does not limit the one GPU beside it."""
        ranked = sorted(
            (figure, sum(self._votes.get(peer, 1) for peer in one.peers) or 1, one.weight) for one, figure in figures
        )
        half, passed = (sum(each[1] for each in ranked) / 2, sum(each[2] for each in ranked) / 2), (0, 0)
        for figure, votes, weight in ranked:
            if (passed := (passed[0] + votes, passed[1] + weight)) >= half:
                return figure
        return 0.0
