"""The sums that one owner has open in one attempt, plain or guarded: counted seats, awaited seats, and values so far.

`owner.py` decides when a sum is closed. Memory is used again from chunk to chunk. Threads may work on different chunks.
"""

import math
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from swarm.chain.lengths import MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.run import Run, max_quantised_norm
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.grid import Buffer, Vector, add_weighted

_SPARE = 4
KeepPart = Callable[[int, int, Buffer], None]
"""Gets the chunk, the seat and the bytes of each valid part, in any thread."""


@dataclass(frozen=True)
class ClosedSum:
    """A closed sum."""

    counted: frozenset[int]
    """Seats whose updates are in the sum."""
    values_n: Vector
    """The mean of these updates, or zeros if there are none. `recycle` takes their memory back."""
    own_share: float = 0.0
    """The sum's weight / this peer's weight: scales the loss from quantising the mean for this peer's residual."""
    length: float = 0.0
    """As in `wire.Sum`."""
    length_of_updates: float = math.inf
    """The same for results too, if guards have measured it. No mean is longer."""
    updates: GuardedSum | None = None
    """The single updates, which guards keep."""


@dataclass
class OpenSum:
    """The open sum of one chunk."""

    sum_N: Vector | None = None
    counted: set[int] = field(default_factory=set[int])
    """Seats whose update is in the sum."""
    settled: set[int] = field(default_factory=set[int])
    """Seats that send nothing more for this chunk, whether they were counted or not."""


class OpenSums:
    """All open sums of one peer in one attempt."""

    def __init__(self, run: Run, roster: Roster) -> None:
        self._run = run
        self._roster = roster
        self._contributors = frozenset(
            number for number, participant in enumerate(roster.participants) if participant.contributes
        )
        self._lost: set[int] = set()
        self._open_sums: dict[int, OpenSum] = {}
        self._spare: list[Vector] = []

    def add(self, chunk: int, participants: Set[int], data: Buffer) -> bool:
        """Counts the encoded mean over `seats`; False if one of these seats is settled already or gives nothing.

        Raises:
            ProtocolError: the bytes are not a valid encoding of this chunk, or exceed the norm bound.
        """
        length = self._run.grid.length(chunk)
        open_sum = self._open_sum(chunk)
        if participants & open_sum.settled or not participants <= self._contributors:
            self._run.codec.check(data, length)
            return False
        self._run.check_part(data, length)
        is_first = open_sum.sum_N is None
        sum_N = self._space(length) if open_sum.sum_N is None else open_sum.sum_N
        weight = sum(self._roster.weights[participant] for participant in participants)
        self._run.codec.accumulate(data, length, weight, sum_N, is_first, is_checked=True)
        self._count(open_sum, participants, sum_N)
        return True

    def check_sum(self, passed: wire.Sum) -> None:
        """Raises ProtocolError where `add_sum` would."""
        self._run.check_part(passed.data, self._run.grid.length(passed.chunk))
        self._check_length(passed)

    def aside(self, passed: wire.Sum) -> wire.Sum:
        """Copies a group's mean that may count later. Raises ProtocolError like `add_sum`."""
        self.check_sum(passed)
        data = memoryview(bytes(passed.data))  # the next frame overwrites this one
        return wire.Sum(passed.chunk, passed.contributors, data, passed.length)

    def add_part(self, chunk: int, participant: int, data: Buffer) -> None:
        """Counts one seat's part. Raises ProtocolError like `add`."""
        self.add(chunk, {participant}, data)

    def add_sum(self, participants: Set[int], passed: wire.Sum) -> None:
        """Counts a group's mean over `seats`. Raises ProtocolError like `add`."""
        self._check_length(passed)
        self.add(passed.chunk, participants, passed.data)

    def add_own(self, chunk: int, participant: int, x_n: Vector) -> None:
        """Counts this peer's own part. It is not sent, so it need not be quantised."""
        open_sum = self._open_sum(chunk)
        if participant in open_sum.settled:
            return
        weight = np.float32(self._roster.weights[participant])
        if open_sum.sum_N is None:
            sum_N = np.multiply(x_n, weight, out=self._space(x_n.size))
        else:
            sum_N = open_sum.sum_N
            add_weighted(sum_N, x_n, weight)
        self._count(open_sum, {participant}, sum_N)

    def settle(self, chunk: int, participants: Iterable[int]) -> None:
        """Notes that these seats send nothing more for this chunk."""
        self._open_sum(chunk).settled.update(participants)

    def lose(self, participant: int) -> None:
        """Notes that a seat is lost, so that no sum waits for it."""
        self._lost.add(participant)

    def is_lost(self, participant: int) -> bool:
        return participant in self._lost

    def waits_for(self, chunk: int, participants: Set[int]) -> Set[int]:
        """Those of `seats` whose update may still come."""
        return (self._contributors & participants) - self._open_sum(chunk).settled - self._lost

    def discard(self, chunk: int) -> None:
        """Drops the sum of a chunk whose result is here."""
        open_sum = self._open_sums.pop(chunk, None)
        if open_sum is not None and open_sum.sum_N is not None:
            self.recycle(open_sum.sum_N)

    def take(self, chunk: int, participant: int, *, goes_up: bool) -> ClosedSum:
        """Closes a sum. `seat` is this peer's own; without `goes_up` the mean is the result."""
        open_sum = self._open_sums.pop(chunk, None) or OpenSum()
        if open_sum.sum_N is None:
            return self._nothing(chunk)
        weight = sum(self._roster.weights[participant] for participant in open_sum.counted)
        own_share = weight / self._roster.weights[participant] if participant in open_sum.counted else 0.0
        mean_n = np.divide(open_sum.sum_N, np.float32(weight), out=open_sum.sum_N)
        return ClosedSum(frozenset(open_sum.counted), mean_n, own_share)

    def _nothing(self, chunk: int) -> ClosedSum:
        return ClosedSum(frozenset(), np.zeros(self._run.grid.length(chunk), np.float32))

    def _check_length(self, passed: wire.Sum) -> None:
        if passed.length:
            raise ProtocolError("a sum with a length, where the charter averages whole updates")

    def _count(self, open_sum: OpenSum, participants: Set[int], sum_N: Vector) -> None:
        open_sum.sum_N = sum_N
        open_sum.counted |= participants
        open_sum.settled |= participants

    def _open_sum(self, chunk: int) -> OpenSum:
        return self._open_sums.setdefault(chunk, OpenSum())

    def recycle(self, sum_N: Vector) -> None:
        if len(self._spare) < _SPARE and sum_N.size == self._run.grid.chunk_elements:
            self._spare.append(sum_N)

    def close(self) -> None:
        """Frees the sums now. An attempt is full of reference cycles, so it lives until a full garbage collection."""
        for chunk in list(self._open_sums):
            self.discard(chunk)
        self._spare.clear()

    def _space(self, length: int) -> Vector:
        if length == self._run.grid.chunk_elements:
            with suppress(IndexError):
                return self._spare.pop()
        return np.empty(length, np.float32)


class GuardedOpenSums(OpenSums):
    """An owner's sums under a charter with guards (`aggregation.guarded`), with the arithmetic of `guarded_sum`."""

    def __init__(
        self, run: Run, roster: Roster, judge: Judge, limits: MeanLimits | None = None, keep: KeepPart | None = None
    ) -> None:
        """With `limits`, updates that no inner steps can have made are left out."""
        super().__init__(run, roster)
        self._limits, self._keep = limits, keep
        self._judge = judge
        judge.begin(roster.round // run.fragments.sweep_rounds, run.charter.training)
        self._weight = sum(roster.weights[participant] for participant in self._contributors)
        self._open: dict[int, GuardedSum] = {}
        self._own_factors: dict[int, float] = {}
        """Factor by which this peer's own update counts, by chunk, until there is a result."""

    def _check_length(self, passed: wire.Sum) -> None:
        """Refuses a mean that is longer than its updates are on average. NaN fails the comparison as well."""
        elements, codec = self._run.grid.length(passed.chunk), self._run.codec
        rms = passed.length / math.sqrt(elements)
        if not 0 <= rms <= max_quantised_norm(codec, self._run.charter.reduce.max_rms):
            raise ProtocolError("a sum whose length is above the charter's norm bound (reduce.max_rms)")
        if not codec.is_within(passed.data, elements, max_quantised_norm(codec, rms)):
            raise ProtocolError("a sum that is longer than its updates are")

    def add_part(self, chunk: int, participant: int, data: Buffer) -> None:
        length = self._run.grid.length(chunk)
        if not self._may_count(chunk, {participant}):
            self._run.codec.check(data, length)
            return
        self._run.check_part(data, length)
        if self._keep is not None:
            self._keep(chunk, participant, data)
        guarded, sender, weight = (
            self._sum(chunk),
            self._roster.participants[participant],
            self._roster.weights[participant],
        )
        guarded.add_part(
            sender.peer, data, weight, may_be_noise=sender.adds_noise, most_rms=self._most_rms(participant)
        )
        self._count(self._open_sum(chunk), {participant}, guarded.sum_n)

    def add_sum(self, participants: Set[int], passed: wire.Sum) -> None:
        self.check_sum(passed)
        if self._may_count(passed.chunk, participants):
            weight = sum(self._roster.weights[participant] for participant in participants)
            peers = [self._roster.peers[participant] for participant in participants]
            self._sum(passed.chunk).add_mean(passed.data, weight, passed.length, peers)
            self._count(self._open_sum(passed.chunk), participants, self._sum(passed.chunk).sum_n)

    def add_own(self, chunk: int, participant: int, x_n: Vector) -> None:
        if participant not in self._open_sum(chunk).settled:
            guarded, own, weight = (
                self._sum(chunk),
                self._roster.participants[participant],
                self._roster.weights[participant],
            )
            guarded.add_own(own.peer, x_n, weight, may_be_noise=own.adds_noise, most_rms=self._most_rms(participant))
            self._count(self._open_sum(chunk), {participant}, guarded.sum_n)

    def take(self, chunk: int, participant: int, *, goes_up: bool) -> ClosedSum:
        open_sum, guarded = self._open_sums.pop(chunk, None), self._open.pop(chunk, None)
        if open_sum is None or guarded is None:
            return self._nothing(chunk)
        fragments, model = self._run.fragments, self._run.charter.model
        statistics = fragments.in_front(model.statistics, fragments.of_round(self._roster.round), chunk)
        merged = guarded.merge(has_statistics=statistics > 0)
        if merged.own_factor:
            self._own_factors[chunk] = merged.own_factor
        counted = frozenset(open_sum.counted) - {self._roster.index[peer] for peer in merged.left_out}
        weight = sum(self._roster.weights[one] for one in counted)
        own = self._roster.weights[participant] * self._own_factors.get(chunk, 0.0)
        own_share = weight / own if participant in counted and own else 0.0
        return ClosedSum(counted, merged.values_n, own_share, merged.length if goes_up else 0.0, merged.length, guarded)

    def discard(self, chunk: int) -> None:
        super().discard(chunk)
        self._own_factors.pop(chunk, None)
        self._open.pop(chunk, None)

    @cached_property
    def _votes(self) -> dict[PeerId, int]:
        """The weights that equal claims would give. The cap keeps a member with many peers from being the median."""
        participants = [
            participant
            for participant, weight in zip(self._roster.participants, self._roster.weights, strict=True)
            if weight
        ]
        try:
            votes = self._run.weights([1] * len(participants), [participant.member for participant in participants])
        except ValueError:  # too many peers for integers under the cap
            return {}
        return dict(zip((participant.peer for participant in participants), votes, strict=True))

    def _most_rms(self, participant: int) -> float:
        return math.inf if self._limits is None else self._limits.max_update_rms(participant)

    def _may_count(self, chunk: int, participants: Set[int]) -> bool:
        return not participants & self._open_sum(chunk).settled and participants <= self._contributors

    def _sum(self, chunk: int) -> GuardedSum:
        if chunk not in self._open:
            sum_n = self._space(self._run.grid.length(chunk))
            self._open[chunk] = GuardedSum(self._run.codec, self._judge, self._weight, sum_n, self._votes)
        return self._open[chunk]
