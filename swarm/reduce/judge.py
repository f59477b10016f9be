"""Decides which peers' updates to leave out of means, because they contradict all others or are mere noise.

Peers with different data pull the Shared Base in different directions, and late in a run even honest updates point away
from each other, so one differing update proves nothing. However, as long as the other updates agree among themselves,
an honest update agrees with them too, whereas a negated one does not. Noise is revealed in the same way, by comparing
the magnitudes of the values instead of their direction. An owner therefore collects evidence only while the others
agree, and keeps its verdicts in between, until its process ends.

`update_agreement.py` measures both agreements in each chunk that this peer owns, and the `Judge` adds them up. Peers do
not vote on verdicts: an owner may leave out any update, which shows in the result's list of contributors.
"""

import threading
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId
from swarm.reduce.peaks import Peaks

# How well the other peers must agree among themselves for a chunk to count as evidence.
_MIN_COSINE = 0.2
"""The others' mean cosine must exceed this, as it does early in a run and seldom later. The only peer of a language can
contradict others that agree less."""
_MIN_COSINE_IF_EXCUSED = 0.5
"""The threshold in chunks of which peers train only a few rows, because those agree or contradict by chance."""
_MIN_COSINE_IF_LEFT_OUT = 0.05
"""The threshold for a peer that is left out, which could otherwise not return if the others never agree well again."""
MIN_MAGNITUDE_AGREEMENT = 0.05
"""The mean correlation of the others' magnitudes must exceed this."""

# Verdicts rest on a peer's *share*: its agreement with the others, divided by their agreement among themselves.
_CONTRADICTING_SHARE = -0.5
"""A peer is left out if its share in directions is below this. In the runs of `tapestry bench curves`, a negated update
is near -0.9, and the only peer of a language is above -0.2."""
_NOISE_SHARE = 0.1
"""A peer is left out if its share in magnitudes is below this. Noise is near 0.03, and the only peer of a language is
above 0.25."""
_RECOVERED_SHARE = 2 * _NOISE_SHARE
"""A peer that was left out for noise counts again above this share."""
_MIN_NOISE_EVIDENCE = 0.5
"""The others' agreement, summed over chunks, that is needed before any update is called noise."""
_EVIDENCE_DECAY = 0.95
"""The factor by which older evidence shrinks with each new chunk."""

_REPORT_AT_ONCE_FACTOR = 32
"""An update this many times over its limit is reported at once. Honest owners reach 9 in `bench home --rough`."""
_MAX_TRACKED_PEERS = 10_000


class Agreement(NamedTuple):
    """How well one update agrees with the others in one chunk, as a mean cosine or correlation."""

    with_others: float
    among_others: float
    """How well those others agree with each other, which is the yardstick for `with_others`."""

    def raised_to(self, minimum: float) -> Agreement:
        """Return this agreement with `with_others` at least as high as `minimum`."""
        return Agreement(max(self.with_others, minimum), self.among_others)


class _Fault(StrEnum):
    """Why a peer's updates are left out, worded to complete "its updates ..."."""

    CONTRADICTION = "contradict all others"
    NOISE = "are noise beside all others"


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
    left_out_for: _Fault | None = None
    """The fault for which the peer is left out, if it is."""

    @property
    def fault(self) -> _Fault | None:
        """The fault that the evidence shows, if any."""
        if self.directions.share < _CONTRADICTING_SHARE:
            return _Fault.CONTRADICTION
        if self.magnitudes.among_others > _MIN_NOISE_EVIDENCE and self.magnitudes.share < _NOISE_SHARE:
            return _Fault.NOISE
        return None

    @property
    def has_recovered(self) -> bool:
        """Whether a peer that is left out may count again. This takes clearly more than not being at fault."""
        if self.left_out_for is _Fault.CONTRADICTION:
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
        """How many attempts have begun, which is the clock for reports of overlong updates."""
        self._patience_attempts = 0
        self._overlong_since: dict[PeerId, int] = {}
        """For each peer whose chunks are all far over their limits, the attempt in which that began."""
        self._reported_overlong: set[PeerId] = set()
        """Those of them that have been reported."""
        self._reported_impossible: set[PeerId] = set()
        """The peers that `report_too_long` has reported."""
        self.peaks = Peaks()
        """The size of each peer's largest recent chunk. It is kept here because it, too, outlives an attempt."""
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
        return history is not None and history.left_out_for is not None

    def shares(self, peer: PeerId) -> tuple[float, float]:
        """Return a peer's agreement in directions and in magnitudes, each as a share of the others' agreement."""
        history = self._histories.get(peer, _PeerHistory())
        return history.directions.share, history.magnitudes.share

    def observe_chunk(
        self,
        directions: Mapping[PeerId, Agreement],
        magnitudes: Mapping[PeerId, Agreement],
        excused: Set[PeerId] = frozenset(),
    ) -> None:
        """Add the evidence from one chunk, and update the verdicts.

        Args:
            directions: The mean cosines of the updates.
            magnitudes: The mean correlations of their magnitudes.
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
            return _MIN_COSINE_IF_EXCUSED
        if self.leaves_out(peer):
            return _MIN_COSINE_IF_LEFT_OUT
        return _MIN_COSINE

    def _update_verdicts(self, histories: Mapping[PeerId, _PeerHistory]) -> None:
        suspects: list[tuple[float, PeerId]] = []
        for peer, history in histories.items():
            if history.left_out_for and history.has_recovered:
                history.left_out_for = None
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
            self._overlong_since.pop(peer, None)
            self._reported_overlong.discard(peer)
            return

        patience = 0 if ratio > _REPORT_AT_ONCE_FACTOR * max_ratio else self._patience_attempts
        first_attempt = self._overlong_since.setdefault(peer, self._attempts)
        if peer not in self._reported_overlong and self._attempts >= first_attempt + patience:
            self._reported_overlong.add(peer)
            self._report(f"an update of {peer} is {ratio:.3g} times as long as most: it counts as {max_ratio:g} times")

    def report_too_long(self, peer: PeerId) -> None:
        """Report, only once, a peer whose update is too long to have come from inner steps at the charter's rate."""
        if peer not in self._reported_impossible and len(self._reported_impossible) < _MAX_TRACKED_PEERS:
            self._reported_impossible.add(peer)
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
