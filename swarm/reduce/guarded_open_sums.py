"""An owner's sums under a charter with guards (`aggregation.guarded`), with the arithmetic of `guarded_sum`."""

import math
from collections.abc import Set

import numpy as np

from swarm.chain.lengths import Limits
from swarm.chain.roster import Roster
from swarm.chain.run import Run, quantised
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.reduce.open_sums import OpenSums, Taken
from swarm.vector.codec import Buffer
from swarm.vector.grid import Vector


class GuardedOpenSums(OpenSums):
    """All open sums of one peer in one attempt."""

    def __init__(self, run: Run, roster: Roster, judge: Judge, limits: Limits | None = None) -> None:
        """With `limits`, updates that no inner steps can have made are left out."""
        super().__init__(run, roster)
        self._limits = limits
        self._judge = judge
        judge.peaks.begin(roster.round, run.charter.training)
        self._weight = sum(roster.weights[seat] for seat in self._givers)
        self._open: dict[int, GuardedSum] = {}
        self._own_factors: dict[int, float] = {}
        """Factor by which this peer's own update counts, by chunk, until there is a result."""
        self._scratch = np.empty(run.grid.length(0), np.float32)

    def _check_length(self, passed: wire.Sum) -> None:
        """Refuses a mean that is longer than its updates are on average. NaN fails the comparison as well."""
        elements, codec = self._run.grid.length(passed.chunk), self._run.codec
        rms = passed.length / math.sqrt(elements)
        if not 0 <= rms <= quantised(codec, self._run.charter.reduce.max_rms):
            raise ProtocolError("a sum whose length is above the charter's norm bound (reduce.max_rms)")
        if not codec.is_within(passed.data, elements, quantised(codec, rms)):
            raise ProtocolError("a sum that is longer than its updates are")

    def add_part(self, chunk: int, seat: int, data: Buffer) -> None:
        length = self._run.grid.length(chunk)
        if not self._may_count(chunk, {seat}):
            self._run.codec.check(data, length)
            return
        self._run.check_part(data, length)
        self._sum(chunk).add_part(
            self._roster.peers[seat],
            data,
            self._roster.weights[seat],
            may_be_noise=self._roster.seats[seat].adds_noise,
            most_rms=self._most_rms(seat),
        )
        self._count(self._open_sum(chunk), {seat}, self._sum(chunk).sum_n)

    def add_sum(self, seats: Set[int], passed: wire.Sum) -> None:
        self.check_sum(passed)
        if self._may_count(passed.chunk, seats):
            weight = sum(self._roster.weights[seat] for seat in seats)
            peers = [self._roster.peers[seat] for seat in seats]
            self._sum(passed.chunk).add_mean(passed.data, weight, passed.length, peers)
            self._count(self._open_sum(passed.chunk), seats, self._sum(passed.chunk).sum_n)

    def add_own(self, chunk: int, seat: int, x_n: Vector) -> None:
        if seat not in self._open_sum(chunk).settled:
            self._sum(chunk).add_own(
                self._roster.peers[seat],
                x_n,
                self._roster.weights[seat],
                may_be_noise=self._roster.seats[seat].adds_noise,
                most_rms=self._most_rms(seat),
            )
            self._count(self._open_sum(chunk), {seat}, self._sum(chunk).sum_n)

    def take(self, chunk: int, seat: int, *, goes_up: bool) -> Taken:
        open_sum, guarded = self._open_sums.pop(chunk, None), self._open.pop(chunk, None)
        if open_sum is None or guarded is None:
            return self._nothing(chunk)
        self._keep(guarded.sum_n)
        merged = guarded.merge()
        if merged.own_factor:
            self._own_factors[chunk] = merged.own_factor
        counted = frozenset(open_sum.counted) - {self._roster.index[peer] for peer in merged.left_out}
        weight = sum(self._roster.weights[one] for one in counted)
        own = self._roster.weights[seat] * self._own_factors.get(chunk, 0.0)
        own_share = weight / own if seat in counted and own else 0.0
        return Taken(counted, merged.values_n, own_share, merged.length if goes_up else 0.0, merged.length)

    def discard(self, chunk: int) -> None:
        super().discard(chunk)
        self._own_factors.pop(chunk, None)
        self._open.pop(chunk, None)

    def _most_rms(self, seat: int) -> float:
        return math.inf if self._limits is None else self._limits.most_update_rms(seat)

    def _may_count(self, chunk: int, seats: Set[int]) -> bool:
        return not seats & self._open_sum(chunk).settled and seats <= self._givers

    def _sum(self, chunk: int) -> GuardedSum:
        if chunk not in self._open:
            length = self._run.grid.length(chunk)
            scratch_n = self._scratch[:length]
            self._open[chunk] = GuardedSum(self._run.codec, self._judge, self._weight, self._space(length), scratch_n)
        return self._open[chunk]
