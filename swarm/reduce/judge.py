"""Finds peers whose updates contradict all others or are mere noise, from the chunks that one owner sees.

Peers with different data pull the Shared Base in different directions, and late in a run even honest updates point away
from each other, so one differing update proves nothing. However, as long as the other updates agree among themselves,
an honest update agrees with them too, whereas a negated one does not. Noise is revealed in the same way, by its
magnitudes (`Pattern`). An owner therefore collects evidence only while the others agree, and keeps its verdicts in
between, until its process ends.

`GuardedSum` measures the agreements in each chunk, and reports them to the `Judge`. Peers do not vote on verdicts: an
owner may leave out any update, which shows in the result's list of contributors.

Shape letters: n elements of the chunk, s elements of the sample, F frequencies.
"""

import math
import threading
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import dataclass, field

import numpy as np

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId
from swarm.vector.grid import Vector

# Patterns of magnitudes.
_SAMPLE_ELEMENTS = 4096
"""Roughly how many elements of a chunk are sampled, if it has that many."""
_UNTOUCHED_SHARE = 0.05
"""An element is untouched below this share of the touched ones' magnitude. Weight decay keeps it from being zero."""
_SPARSE_SHARE = 0.5
"""An update is sparse if more than this share of its elements is untouched. Gaussian noise has 0.05."""
_PARTLY_SPARSE_SHARE = 0.2
_TWIN_CORRELATION = 0.75
"""Weight decay alone gives every peer the same pattern, whose copies correlate above this even in int2."""

# How well the other peers must agree among themselves for a chunk to count as evidence.
_MIN_COSINE = 0.2
"""The others' mean cosine must exceed this, as it does early in a run and seldom later. The only peer of a language can
contradict others that agree less."""
_MIN_COSINE_IF_SPARSE = 0.5
"""The threshold in sparse and idle chunks, where a few rows agree or contradict each other by chance."""
_MIN_COSINE_IF_LEFT_OUT = 0.05
"""The threshold for a peer that is left out, which could otherwise not return if the others never agree well again."""
MIN_MAGNITUDE_AGREEMENT = 0.05
"""The mean correlation of the others' magnitudes must exceed this."""

# Verdicts, which compare a peer's agreement with the others to their agreement among themselves.
_CONTRADICTING_SHARE = -0.5
"""A peer is left out if its directions agree by less than this share. In the runs of `tapestry bench curves`, a negated
update is near -0.9, and the only peer of a language is above -0.2."""
_NOISE_SHARE = 0.1
"""A peer is left out if its magnitudes agree by less than this share. Noise is near 0.03, and the only peer of a
language is above 0.25."""
_RECOVERED_SHARE = 2 * _NOISE_SHARE
"""A peer that was left out for noise counts again above this share."""
_MIN_NOISE_EVIDENCE = 0.5
"""The others' agreement, summed over chunks, that is needed before any update is called noise."""
_EVIDENCE_DECAY = 0.95
"""The factor by which older evidence shrinks with each new chunk."""

_PEAK_SPAN_SWEEPS = 4
"""A peak lasts for one to two such spans, because an owner of few chunks does not see a busy one in every round."""
_REPORT_AT_ONCE_FACTOR = 32
"""An update this many times over its limit is reported at once. Honest owners reach 9 in `bench home --rough`."""
_MAX_TRACKED_PEERS = 10_000

# The faults of a peer's updates, worded to complete a sentence.
_CONTRADICT = "contradict all others"
_ARE_NOISE = "are noise beside all others"

Agreements = Mapping[PeerId, tuple[float, float]]
"""For each peer, its mean agreement with the others, and the mean agreement of those others among themselves."""


@dataclass(frozen=True)
class Pattern:
    """The places where an update is large, which distinguish it from noise.

    Peers with different data produce updates that point in different directions, but that are large and small in
    related places. The magnitudes of noise are unrelated to those of any other update. Sparse updates are an exception,
    because peers of different languages touch unrelated rows of an embedding.

    When training from scratch, especially with Muon, even the dense updates of two languages can be unrelated. Such an
    update still has rows and columns of different sizes, which independent noise lacks (`structure_score`).
    """

    magnitudes_s: Vector
    """The sampled magnitudes, centred and normalised, so that the inner product of two is their correlation."""
    untouched: float
    """The share of elements that are nearly zero."""

    @property
    def is_sparse(self) -> bool:
        """Whether most elements are untouched."""
        return self.untouched > _SPARSE_SHARE

    def may_differ_from(self, usual: "Pattern") -> bool:
        """Return whether so many rows are untouched that an honest pattern may be unrelated to the usual one."""
        return usual.is_sparse or min(self.untouched, usual.untouched) > _PARTLY_SPARSE_SHARE

    def is_twin_of(self, other: "Pattern") -> bool:
        """Return whether two patterns are as similar as those of pure weight decay."""
        return float(np.dot(self.magnitudes_s, other.magnitudes_s)) > _TWIN_CORRELATION


def magnitude_pattern(values_n: Vector) -> Pattern | None:
    """Return the pattern of an update's chunk, or None if all sampled magnitudes are equal."""
    stride = max(1, values_n.size // _SAMPLE_ELEMENTS) | 1  # odd, so that the sample covers all columns of a matrix
    sample_s = np.abs(values_n[::stride])
    centred_s = sample_s - sample_s.mean()
    norm = float(np.linalg.norm(centred_s))
    if not norm > 0:
        return None

    # Weighting each magnitude by itself gives a mean in which untouched elements hardly count.
    touched_magnitude = float(np.dot(sample_s, sample_s)) / float(sample_s.sum())
    untouched = float(np.mean(sample_s < _UNTOUCHED_SHARE * touched_magnitude))
    return Pattern(centred_s / np.float32(norm), untouched)


def structure_score(values_n: Vector) -> float:
    """Return by how many standard deviations the spectrum of the magnitudes is less flat than that of noise.

    Rows and columns of different sizes cause peaks in this spectrum, whatever the width of the matrix. The signs would
    reveal nothing, because orthogonalising an update leaves them as uncorrelated as those of noise.
    """
    power_F = np.square(np.abs(np.fft.rfft(np.abs(values_n))[1:]), dtype=np.float64)
    total_power = float(power_F.sum())
    if not total_power > 0:
        return 0.0

    # The powers of noise are exponentially distributed, which gives this ratio the mean 2 and the variance 4 / F.
    ratio = power_F.size * float(np.dot(power_F, power_F)) / total_power**2
    return (ratio - 2) * math.sqrt(power_F.size) / 2


def magnitude_agreements(patterns: Mapping[PeerId, Pattern], counted: Set[PeerId]) -> dict[PeerId, tuple[float, float]]:
    """Return each pattern's mean correlation with the other counted ones, and their mean correlation with each other.

    The first value has no sign, because an update that is large where the others are small is related to them too.
    Peers with fewer than two others to compare with are omitted.
    """
    counted_magnitudes = [patterns[peer].magnitudes_s for peer in patterns if peer in counted]
    if not counted_magnitudes:
        return {}

    # Patterns are unit vectors, so all sums of correlations follow from inner products with their sum.
    sum_s = np.sum(counted_magnitudes, axis=0)
    sum_squared = float(np.dot(sum_s, sum_s))
    agreements: dict[PeerId, tuple[float, float]] = {}
    for peer, pattern in patterns.items():
        times_in_sum = 1 if peer in counted else 0
        others = len(counted_magnitudes) - times_in_sum
        if others < 2:
            continue
        projection = float(np.dot(pattern.magnitudes_s, sum_s))
        # If the pattern u is in the sum S, the others' sum is S - u, and |S - u|^2 = |S|^2 - 2<u,S> + 1.
        # Subtracting each other pattern's product with itself, which is 1, leaves the sum over all pairs.
        other_sum_squared = sum_squared - times_in_sum * (2 * projection - 1)
        with_others = abs(projection - times_in_sum) / others
        among_others = (other_sum_squared - others) / (others * (others - 1))
        agreements[peer] = with_others, among_others
    return agreements


class Peaks:
    """Each peer's *peak*, the largest root mean square among its recent chunks at this owner.

    Most peers leave some chunks idle, such as the rows of foreign tokens, rare experts and frozen layers. The median
    length in such a chunk says nothing about the length of an honest update. Peaks do, as every peer trains somewhere.
    """

    def __init__(self) -> None:
        self._training = Training()
        self._span = 0
        self._current: dict[PeerId, float] = {}
        self._previous: dict[PeerId, float] = {}

    @property
    def presumed_rms(self) -> float:
        """The peak to assume for a peer that has sent only zeros. An Adam step moves a weight by about its rate."""
        return self._training.inner_lr * self._training.inner_steps

    def begin(self, sweep: int, training: Training) -> None:
        """Start an attempt, and forget old peaks, because updates shrink during a run.

        `sweep` is the round's number divided by `Fragments.sweep_rounds`. Counting in sweeps lets a peak outlast the
        rounds in which only idle layers are averaged.
        Peaks are kept for the current and the previous *span*, which is `_PEAK_SPAN_SWEEPS` sweeps long.
        """
        self._training = training
        span = sweep // _PEAK_SPAN_SWEEPS
        if span != self._span:
            self._span = span
            self._previous = self._current
            self._current = {}

    def observe(self, peers: Collection[PeerId], rms: float) -> float:
        """Record one chunk of a peer or a group, and return its peak, which is at least `rms`.

        A group's peak is the lowest among its peers, because a higher one may stem from an earlier group.
        """
        for peer in peers:
            self._current[peer] = max(self._current.get(peer, 0.0), rms)
        peaks = (max(self._current[peer], self._previous.get(peer, 0.0)) for peer in peers)
        return min(peaks, default=rms)


@dataclass
class _Evidence:
    """Decaying sums of one kind of agreement, over the chunks that count as evidence."""

    with_others: float = 0.0
    among_others: float = 0.0

    def add(self, with_others: float, among_others: float) -> None:
        self.with_others = _EVIDENCE_DECAY * self.with_others + with_others
        self.among_others = _EVIDENCE_DECAY * self.among_others + among_others

    @property
    def share(self) -> float:
        """The peer's agreement as a share of the others', or 1 if there is no evidence."""
        return self.with_others / self.among_others if self.among_others else 1.0


@dataclass
class _PeerHistory:
    """The evidence about one peer, and the current verdict on it."""

    directions: _Evidence = field(default_factory=_Evidence)
    magnitudes: _Evidence = field(default_factory=_Evidence)
    left_out_for: str = ""
    """The fault for which the peer is left out, or "" if its updates count."""

    @property
    def fault(self) -> str:
        """The fault that the evidence shows, or "" if it shows none."""
        if self.directions.share < _CONTRADICTING_SHARE:
            return _CONTRADICT
        if self.magnitudes.among_others > _MIN_NOISE_EVIDENCE and self.magnitudes.share < _NOISE_SHARE:
            return _ARE_NOISE
        return ""

    @property
    def has_recovered(self) -> bool:
        """Whether a peer that is left out may count again. This takes clearly more than not being at fault."""
        if self.left_out_for == _CONTRADICT:
            return self.directions.share > 0
        return self.magnitudes.share > _RECOVERED_SHARE


class Judge:
    """One owner's evidence about all peers, and its verdicts on whose updates to leave out.

    Args:
        report: Called with a sentence for the user whenever a verdict changes.
        own_peer: This peer, which is judged like any other.
    """

    def __init__(self, report: Callable[[str], None] = lambda text: None, own_peer: PeerId | None = None) -> None:
        self._report = report
        self._own_peer = own_peer
        self._histories: dict[PeerId, _PeerHistory] = {}
        self._attempts = 0
        self._patience_attempts = 0
        self._long_since: dict[PeerId, float] = {}
        """The attempt since which all of a peer's chunks have been far too long, or infinity once that is reported."""
        self._reported_too_long: set[PeerId] = set()
        self.peaks = Peaks()
        self.lock = threading.Lock()
        """Must be held for every change, because threads sum several chunks at once. `begin` takes it itself."""

    def begin(self, sweep: int, training: Training) -> None:
        """Start an attempt. The arguments are those of `Peaks.begin`."""
        with self.lock:
            self._attempts += 1
            self._patience_attempts = 2 * training.fragments
            self.peaks.begin(sweep, training)

    def leaves_out(self, peer: PeerId) -> bool:
        """Return whether this owner currently leaves out a peer's updates."""
        history = self._histories.get(peer)
        return history is not None and bool(history.left_out_for)

    def shares(self, peer: PeerId) -> tuple[float, float]:
        """Return a peer's agreement in directions and in magnitudes, each as a share of the others' agreement."""
        history = self._histories.get(peer, _PeerHistory())
        return history.directions.share, history.magnitudes.share

    def observe_chunk(self, directions: Agreements, magnitudes: Agreements, excused: Set[PeerId] = frozenset()) -> None:
        """Add the evidence from one chunk, and update the verdicts.

        Args:
            directions: The mean cosines of the updates.
            magnitudes: The mean correlations of their patterns.
            excused: Peers that may have trained different rows than the others. Their magnitudes can only help them.
        """
        updated: dict[PeerId, _PeerHistory] = {}
        for peer, (with_others, among_others) in directions.items():
            if among_others > self._min_cosine(peer, excused):
                updated[peer] = self._history(peer)
                updated[peer].directions.add(with_others, among_others)

        for peer, (with_others, among_others) in magnitudes.items():
            is_favourable = with_others > max(MIN_MAGNITUDE_AGREEMENT, _RECOVERED_SHARE * among_others)
            if among_others > MIN_MAGNITUDE_AGREEMENT and (peer not in excused or is_favourable):
                updated[peer] = self._history(peer)
                updated[peer].magnitudes.add(with_others, among_others)

        self._update_verdicts(updated)

    def _min_cosine(self, peer: PeerId, excused: Set[PeerId]) -> float:
        """Return how well the others must agree for a chunk's directions to be evidence about this peer."""
        if peer in excused:
            return _MIN_COSINE_IF_SPARSE
        if self.leaves_out(peer):
            return _MIN_COSINE_IF_LEFT_OUT
        return _MIN_COSINE

    def _update_verdicts(self, histories: Mapping[PeerId, _PeerHistory]) -> None:
        suspects: list[tuple[float, PeerId]] = []
        for peer, history in histories.items():
            if history.left_out_for and history.has_recovered:
                history.left_out_for = ""
                self._report(f"{self._name_updates(peer)} agree with the others' again: this peer counts them")
            elif not history.left_out_for and history.fault:
                suspects.append((min(self.shares(peer)), peer))
        if not suspects:
            return

        # Only the worst suspect is left out, because the others may look better without it.
        _, worst = min(suspects)
        fault = histories[worst].fault
        histories[worst].left_out_for = fault
        advice = ". Look at its data and its trainer" if worst == self._own_peer else ""
        self._report(f"{self._name_updates(worst)} {fault}: this peer leaves them out until they agree{advice}")

    def observe_length(self, peer: PeerId, ratio: float, max_ratio: float) -> None:
        """Note that an update is `ratio` times the median length, and report a peer that stays far above `max_ratio`.

        The report normally waits for two passes over the fragments. When many peers leave, an honest owner's updates
        are that long for one pass, because they carry the quantisation errors of the earlier means.
        """
        if ratio <= 2 * max_ratio:
            self._long_since.pop(peer, None)
            return

        patience = 0 if ratio > _REPORT_AT_ONCE_FACTOR * max_ratio else self._patience_attempts
        long_since = self._long_since.setdefault(peer, self._attempts)
        if self._attempts >= long_since + patience:
            self._long_since[peer] = math.inf
            self._report(f"an update of {peer} is {ratio:.3g} times as long as most: it counts as {max_ratio:g} times")

    def report_too_long(self, peer: PeerId) -> None:
        """Report, only once, a peer whose update is too long to have come from inner steps at the charter's rate."""
        if peer not in self._reported_too_long and len(self._reported_too_long) < _MAX_TRACKED_PEERS:
            self._reported_too_long.add(peer)
            updates = self._name_updates(peer)
            self._report(f"{updates} are too long for the charter's inner_lr: this peer leaves them out")

    def _name_updates(self, peer: PeerId) -> str:
        return "this peer's own updates" if peer == self._own_peer else f"the updates of {peer}"

    def _history(self, peer: PeerId) -> _PeerHistory:
        """Return a peer's history, creating it if necessary and evicting the oldest one if there are too many."""
        if peer not in self._histories and len(self._histories) >= _MAX_TRACKED_PEERS:
            oldest = next(iter(self._histories))
            self._histories.pop(oldest)
        return self._histories.setdefault(peer, _PeerHistory())
