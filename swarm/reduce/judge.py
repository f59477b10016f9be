"""Finds peers whose updates contradict those of all other peers or are noise, as one owner of chunks sees them.

Peers with different data pull the Shared Base in different directions, and late in a run honest updates point away from
each other. So one update that differs proves nothing. But while the other updates agree among themselves, an honest
update agrees with them too, and a negated one does not. Noise shows in the same way, by its magnitudes (`Pattern`). An
owner judges only in such times, and remembers its judgements in between. They end with its process.

Peers do not vote on judgements. An owner may leave out any update, and the contributors listed in the result show that.

Shape letters: n elements of the chunk, s of the sample, P updates, F frequencies.
"""

import math
import threading
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import dataclass, field

import numpy as np

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId
from swarm.vector.grid import Vector

_SAMPLED = 4096
"""Elements of a chunk that are looked at, at least, if the chunk has so many."""
_UNTOUCHED = 0.05
"""An element is untouched below this share of the touched ones' magnitude. Weight decay keeps it from being zero."""
_SPARSE, _PARTLY_SPARSE = 0.5, 0.2
"""Shares of untouched elements. Gaussian noise has 0.05."""
_TWINS = 0.75
"""Weight decay alone gives every peer the same pattern. Its copies correlate above this, even in int2."""
_SPAN_SWEEPS = 4
"""A peak lasts for one to two such spans. An owner of few chunks does not see busy ones in every round."""
_AGREEING = 0.2
"""Other peers' updates agree if their mean cosine is above this. Early in a run it is, and seldom later. The updates of
the only peer of a language can contradict others that agree less."""
_AGREEING_IN_FEW_ROWS = 0.5
"""The same in sparse and idle chunks. A few rows agree or contradict each other by chance."""
_AGREEING_FAINTLY = 0.05
"""The same for a peer that is left out. The others may never agree closely again, and it could not return."""
_CONTRADICTING = -0.5
"""A peer is left out if its agreement, divided by the others', is below this. That of a negated update is near -0.9,
and that of the only peer of a language above -0.2, in the trainings of `tapestry bench curves`."""
ALIKE = 0.05
"""Other peers' magnitudes agree if their mean correlation is above this."""
_NOISE = 0.1
"""A peer is left out if its magnitudes' agreement, divided by the others', is below this. That of noise is near 0.03,
and that of the only peer of a language above 0.25."""
_SOUND = 2 * _NOISE
"""A peer that was left out for noise counts again above this."""
_ENOUGH = 0.5
"""The others' agreement, summed over chunks, that it takes to call an update noise."""
_KEPT = 0.95
"""Factor by which older evidence is reduced at each new chunk."""
_NAMED_AT_ONCE = 32
"""Times the limit. Honest owners reach nine times it in `bench home --rough`."""
_MAX_PEERS = 10_000
_CONTRADICT, _ARE_NOISE = "contradict all others", "are noise beside all others"
"""Faults of a peer's updates, as ends of sentences."""

Agreements = Mapping[PeerId, tuple[float, float]]
"""For each peer: its mean agreement with the others, and that of the others among themselves."""


@dataclass(frozen=True)
class Pattern:
    """The places where an update is large, which tell it from noise.

    Updates of peers with different data point in different directions, but they are large and small in related places.
    The magnitudes of noise have nothing to do with those of other updates. Sparse updates are the exception: peers of
    different languages touch unrelated rows of an embedding.

    From scratch, the dense updates of two languages can be unrelated too, above all under Muon. Such an update still
    has rows and columns of different sizes, which independent noise lacks (`structure_score`).
    """

    magnitudes_s: Vector
    """Sampled magnitudes less their mean, scaled to length 1."""
    untouched: float
    """Share of the elements that are next to zero."""

    @property
    def is_sparse(self) -> bool:
        return self.untouched > _SPARSE

    def may_differ_from(self, usual: "Pattern") -> bool:
        """Whether so many rows are untouched that honest patterns may be unrelated."""
        return usual.is_sparse or min(self.untouched, usual.untouched) > _PARTLY_SPARSE

    def is_twin_of(self, other: "Pattern") -> bool:
        return float(np.dot(self.magnitudes_s, other.magnitudes_s)) > _TWINS


def pattern(values_n: Vector) -> Pattern | None:
    """None if all sampled magnitudes are equal."""
    # an odd step, so that the sample has all columns of a matrix
    sample_s = np.abs(values_n[:: max(1, values_n.size // _SAMPLED) | 1])
    centred_s = sample_s - sample_s.mean()
    length = float(np.linalg.norm(centred_s))
    if not length > 0:
        return None
    # a mean in which each magnitude is its own weight, so that untouched elements hardly count
    touched = float(np.dot(sample_s, sample_s)) / float(sample_s.sum())
    return Pattern(centred_s / np.float32(length), float(np.mean(sample_s < _UNTOUCHED * touched)))


def structure_score(values_n: Vector) -> float:
    """Standard deviations by which the spectrum of the magnitudes is less flat than that of independent noise.

    Rows and columns of different sizes make peaks in it, whatever the width of the matrix. Signs would not tell:
    orthogonalising leaves them as uncorrelated as those of noise.
    """
    power_F = np.square(np.abs(np.fft.rfft(np.abs(values_n))[1:]), dtype=np.float64)
    if not (whole := float(power_F.sum())) > 0:
        return 0.0
    # The powers of noise are exponentially distributed: this ratio has the mean 2 and the variance 4 / F.
    ratio = power_F.size * float(np.dot(power_F, power_F)) / whole**2
    return (ratio - 2) * math.sqrt(power_F.size) / 2


def likenesses(patterns: Mapping[PeerId, Pattern], counted: Set[PeerId]) -> dict[PeerId, tuple[float, float]]:
    """For each update: how much its pattern has to do with the others that count, and theirs with each other.

    Both are mean correlations. The first has no sign, since an update may also be large where others are small.
    """
    chosen = [patterns[peer].magnitudes_s for peer in patterns if peer in counted]
    if not chosen:
        return {}
    sum_s = np.sum(chosen, axis=0)
    whole = float(np.dot(sum_s, sum_s))
    found: dict[PeerId, tuple[float, float]] = {}
    for peer, one in patterns.items():
        own = 1 if peer in counted else 0
        others = len(chosen) - own
        if others < 2:
            continue
        along = float(np.dot(one.magnitudes_s, sum_s))
        rest = whole - own * (2 * along - 1)
        found[peer] = abs(along - own) / others, (rest - others) / (others * (others - 1))
    return found


class Peaks:
    """The largest root mean square of each peer's recent chunks, as one owner saw them.

    Most peers leave some chunks idle: rows of foreign tokens, rare experts, frozen layers. The median length there says
    nothing about the length of an honest update. Peaks do, since every peer trains somewhere.
    """

    def __init__(self) -> None:
        self._training = Training()
        self._span = 0
        self._newer: dict[PeerId, float] = {}
        self._older: dict[PeerId, float] = {}

    @property
    def presumed_rms(self) -> float:
        """Stands in for the peak of a peer that gave only zeros. An Adam step moves a weight by about its rate."""
        return self._training.inner_lr * self._training.inner_steps

    def begin(self, sweep: int, training: Training) -> None:
        """Forgets old peaks at the start of an attempt, since updates shrink during a run.

        `sweep` is the round's number over `Fragments.sweep_rounds`, so that peaks outlast the rounds of idle layers.
        """
        self._training = training
        if (span := sweep // _SPAN_SWEEPS) != self._span:
            self._span, self._older, self._newer = span, self._newer, {}

    def see(self, peers: Collection[PeerId], rms: float) -> float:
        """Takes in one chunk of a peer or a group. Returns the peak, which is at least `rms`.

        A group has the lowest peak of its peers, because a higher one may stem from an earlier group.
        """
        for peer in peers:
            self._newer[peer] = max(self._newer.get(peer, 0.0), rms)
        return min((max(self._newer[peer], self._older.get(peer, 0.0)) for peer in peers), default=rms)


@dataclass
class _Evidence:
    """Sums over all chunks that count."""

    agreement: float = 0.0
    others: float = 0.0

    def add(self, agreement: float, others: float) -> None:
        self.agreement = _KEPT * self.agreement + agreement
        self.others = _KEPT * self.others + others

    @property
    def share(self) -> float:
        """The peer's agreement as a share of the others'; 1 without evidence."""
        return self.agreement / self.others if self.others else 1.0


@dataclass
class _Record:
    directions: _Evidence = field(default_factory=_Evidence)
    magnitudes: _Evidence = field(default_factory=_Evidence)
    left_out_for: str = ""
    """The fault for which the peer is left out; empty if its updates count."""

    @property
    def fault(self) -> str:
        """The fault of the peer's updates, in words; empty if they have none."""
        if self.directions.share < _CONTRADICTING:
            return _CONTRADICT
        if self.magnitudes.others > _ENOUGH and self.magnitudes.share < _NOISE:
            return _ARE_NOISE
        return ""

    @property
    def is_sound_again(self) -> bool:
        if self.left_out_for == _CONTRADICT:
            return self.directions.share > 0
        return self.magnitudes.share > _SOUND


class Judge:
    """One peer's memory of others; it lasts as long as the process."""

    def __init__(self, say: Callable[[str], None] = lambda text: None, me: PeerId | None = None) -> None:
        """`say` is called with a sentence for every judgement that changes. `me` is this peer, judged like others."""
        self._say = say
        self._me = me
        self._records: dict[PeerId, _Record] = {}
        self._attempts, self._patience = 0, 0
        self._long_since: dict[PeerId, float] = {}
        """The attempt since which all of a peer's chunks were far too long; infinite once that is reported."""
        self._too_long: set[PeerId] = set()
        self.peaks = Peaks()
        self.lock = threading.Lock()
        """Held for every change, since threads sum several chunks at once."""

    def begin(self, sweep: int, training: Training) -> None:
        """Starts an attempt, like `Peaks.begin`."""
        with self.lock:
            self._attempts, self._patience = self._attempts + 1, 2 * training.fragments
            self.peaks.begin(sweep, training)

    def leaves_out(self, peer: PeerId) -> bool:
        """Whether a peer's updates count for nothing here."""
        record = self._records.get(peer)
        return record is not None and bool(record.left_out_for)

    def shares(self, peer: PeerId) -> tuple[float, float]:
        """A peer's agreement in directions and in magnitudes, as shares of the others'."""
        record = self._records.get(peer, _Record())
        return record.directions.share, record.magnitudes.share

    def see(self, cosines: Agreements, likenesses: Agreements, excused: Set[PeerId] = frozenset()) -> None:
        """Takes in one chunk: how directions agree, and how magnitudes do.

        `excused` peers may have trained other rows than the rest. Their magnitudes can only speak for them.

        One call leaves out at most one more peer, because without that peer the others may look better.
        """
        seen: dict[PeerId, _Record] = {}
        for peer, (agreement, others) in cosines.items():
            least = _AGREEING_FAINTLY if self.leaves_out(peer) else _AGREEING
            if others > (_AGREEING_IN_FEW_ROWS if peer in excused else least):
                seen[peer] = self._record(peer)
                seen[peer].directions.add(agreement, others)
        for peer, (agreement, others) in likenesses.items():
            if others > ALIKE and (peer not in excused or agreement > max(ALIKE, _SOUND * others)):
                seen[peer] = self._record(peer)
                seen[peer].magnitudes.add(agreement, others)
        suspects: list[tuple[float, PeerId]] = []
        for peer, record in seen.items():
            if record.left_out_for and record.is_sound_again:
                record.left_out_for = ""
                self._say(f"{self._updates_of(peer)} agree with the others' again: this peer counts them")
            elif not record.left_out_for and record.fault:
                suspects.append((min(self.shares(peer)), peer))
        if suspects:
            worst = min(suspects)[1]
            fault = seen[worst].left_out_for = seen[worst].fault
            advice = ". Look at its data and its trainer" if worst == self._me else ""
            self._say(f"{self._updates_of(worst)} {fault}: this peer leaves them out until they agree{advice}")

    def measured(self, peer: PeerId, times: float, most: float) -> None:
        """Reports a peer whose updates stay at `times` the median length, if that is far above `most`.

        An honest owner's are that long for one pass over the fragments when many peers leave: it carries their loss.
        """
        patience = 0 if times > _NAMED_AT_ONCE * most else self._patience
        if times <= 2 * most:
            self._long_since.pop(peer, None)
        elif self._attempts >= self._long_since.setdefault(peer, self._attempts) + patience:
            self._long_since[peer] = math.inf
            self._say(f"an update of {peer} is {times:.3g} times as long as most: it counts as {most:g} times")

    def found_too_long(self, peer: PeerId) -> None:
        """Reports, once, a peer whose update no inner steps at the charter's rate can have made."""
        if peer not in self._too_long and len(self._too_long) < _MAX_PEERS:
            self._too_long.add(peer)
            self._say(f"{self._updates_of(peer)} are too long for the charter's inner_lr: this peer leaves them out")

    def _updates_of(self, peer: PeerId) -> str:
        return "this peer's own updates" if peer == self._me else f"the updates of {peer}"

    def _record(self, peer: PeerId) -> _Record:
        if peer not in self._records and len(self._records) >= _MAX_PEERS:
            self._records.pop(next(iter(self._records)))
        return self._records.setdefault(peer, _Record())
