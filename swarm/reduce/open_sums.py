"""Holds an owner's running sums during one attempt: their values so far, whom they include, and whom they await.

`owner.py` decides when a sum closes. `OpenSums` computes the plain weighted mean, and `GuardedOpenSums` applies the
guards of `guarded_sum.py`. Threads may work on different chunks at once, but never on the same one.

The inputs are *parts*, which are chunks of single updates, and the means of other groups of peers (`wire.Sum`). A peer
is *settled* for a chunk once nothing more is awaited or accepted from it. Peers are named by their roster indices.

Under `reduce.verified`, a sum also keeps its signed inputs, and its mean is computed from those when it closes, so that
its bits do not depend on the order of their arrival (`exact_mean.py`).

The bytes of a part or sum are only borrowed from their stream, so they are accumulated or copied before a method
returns. A sum's own buffer comes from a small pool. `take` hands it to the caller, who returns it with `recycle` once
the mean is encoded, and must not read it afterwards.
"""

import math
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace

import numpy as np

from swarm.chain.lengths import ZERO_RMS, MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.run import Run, max_quantised_norm
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, average
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.input_limits import InputLimits
from swarm.reduce.input_lists import sum_as_input
from swarm.reduce.judge import Judge
from swarm.reduce.kept_inputs import Derivation, KeptInputs
from swarm.vector.grid import Buffer, Vector, add_weighted

_MAX_SPARE_BUFFERS = 4

KeepPart = Callable[[int, int, Buffer], None]
"""A callback that gets the chunk, the sender's index and the borrowed bytes of each valid part, in any thread."""


@dataclass(frozen=True)
class ClosedSum:
    """The mean of one chunk after its sum has closed, before it is quantised."""

    counted: frozenset[int]
    """The peers whose updates are in the mean."""
    values_n: Vector
    """The mean of these updates, or zeros if there are none."""
    error_factor: float = 0.0
    """The total weight divided by this peer's, which scales the quantisation error for this peer's residual."""
    length: float = 0.0
    """The value for `wire.Sum.length`, which is 0 unless this is a guarded mean for an owner above."""
    length_of_updates: float = math.inf
    """The mean norm of the updates, if the guards have measured it. Their mean cannot be longer than this."""
    updates: GuardedSum | None = None
    """The individual updates, if the guards have kept them."""
    derivation: Derivation = field(default_factory=Derivation)
    """How `values_n` follows from signed inputs, under `reduce.verified`."""


@dataclass
class OpenSum:
    """The running weighted sum of one chunk."""

    sum_n: Vector | None = None
    """The sum so far, or None until the first update is added."""
    counted: set[int] = field(default_factory=set[int])
    """The peers whose updates are in the sum."""
    settled: set[int] = field(default_factory=set[int])
    """The peers from which nothing more is accepted for this chunk, whether they were counted or not."""
    inputs: list[SignedInput] = field(default_factory=list[SignedInput])
    """The inputs that are in the sum, under `reduce.verified`."""
    self_masks: bytes = b""
    """The encoded self-masks with which some of them were unmasked."""


class OpenSums:
    """All open sums of one peer in one attempt. A chunk's sum is created when it is first used.

    `kept` copies the signed inputs, and is given exactly if the run verifies its means.
    """

    def __init__(self, run: Run, roster: Roster, kept: KeptInputs | None = None) -> None:
        self._kept = kept
        self._run = run
        self._roster = roster
        self._contributors = frozenset(
            index for index, participant in enumerate(roster.participants) if participant.contributes
        )
        self._lost: set[int] = set()
        self._open_sums: dict[int, OpenSum] = {}
        self._spare_buffers: list[Vector] = []

    def add(self, chunk: int, indices: Set[int], data: Buffer) -> bool:
        """Add the encoded mean of these peers' updates, and return whether it was counted.

        It is not counted if any of the peers is settled already, or is not a contributor.

        Raises:
            ProtocolError: The bytes are not a valid encoding of this chunk, or exceed the charter's norm bound.
        """
        elements = self._run.grid.length(chunk)
        if not self._may_count(chunk, indices):
            self._run.codec.check(data, elements)
            return False
        self._run.check_part(data, elements)

        open_sum = self._open_sum(chunk)
        if self._kept is not None:
            self._mark_counted(open_sum, indices)  # `take` adds it
            return True

        is_first = open_sum.sum_n is None
        if open_sum.sum_n is None:
            open_sum.sum_n = self._allocate(elements)
        self._run.codec.accumulate(data, elements, self._weight_of(indices), open_sum.sum_n, is_first, is_checked=True)
        self._mark_counted(open_sum, indices)
        return True

    def add_part(self, chunk: int, sender: int, data: Buffer) -> bool:
        """Add one peer's encoded part, and return whether it was counted. Invalid bytes raise ProtocolError."""
        return self.add(chunk, {sender}, data)

    def add_signed_part(self, chunk: int, part: SignedInput) -> None:
        """Add another peer's verified part like `add_part`, and keep a copy if it is counted."""
        assert self._kept is not None
        if self.add_part(chunk, min(part.indices), part.data):
            self._open_sum(chunk).inputs.append(self._kept.copy(part))

    def add_own_signed_part(self, chunk: int, part: SignedInput) -> None:
        """Add this peer's own encoded and signed part, whose bytes are not borrowed."""
        if self._add_own_encoded(chunk, min(part.indices), part.data):
            self._open_sum(chunk).inputs.append(part)

    def _add_own_encoded(self, chunk: int, own_index: int, data: Buffer) -> bool:
        if not self._may_count(chunk, {own_index}):
            return False
        self._mark_counted(self._open_sum(chunk), {own_index})
        return True

    def add_sum(self, indices: Set[int], group_sum: wire.Sum) -> None:
        """Add a group's mean of these peers' updates. An invalid mean raises ProtocolError."""
        is_counted = self._add_sum(indices, group_sum)
        if is_counted and self._kept is not None:
            signed_input = sum_as_input(frozenset(indices), group_sum)
            self._open_sum(group_sum.chunk).inputs.append(self._kept.copy(signed_input))

    def _add_sum(self, indices: Set[int], group_sum: wire.Sum) -> bool:
        self._check_length(group_sum)
        return self.add(group_sum.chunk, indices, group_sum.data)

    def add_own(self, chunk: int, own_index: int, x_n: Vector) -> None:
        """Add this peer's own part, which is never sent and so needs no quantising."""
        open_sum = self._open_sum(chunk)
        if own_index in open_sum.settled:
            return

        weight = np.float32(self._roster.weights[own_index])
        if open_sum.sum_n is None:
            open_sum.sum_n = np.multiply(x_n, weight, out=self._allocate(x_n.size))
        else:
            add_weighted(open_sum.sum_n, x_n, weight)
        self._mark_counted(open_sum, {own_index})

    def check_sum(self, group_sum: wire.Sum) -> None:
        """Validate a group's mean without adding it, and raise ProtocolError if `add_sum` would."""
        self._run.check_part(group_sum.data, self._run.grid.length(group_sum.chunk))
        self._check_length(group_sum)

    def copy_for_later(self, group_sum: wire.Sum) -> wire.Sum:
        """Validate a group's mean like `check_sum`, and return a copy that outlives the stream's next frame."""
        self.check_sum(group_sum)
        data = memoryview(bytes(group_sum.data))
        return wire.Sum(group_sum.chunk, group_sum.contributors, data, group_sum.length, group_sum.made)

    def settle(self, chunk: int, indices: Iterable[int]) -> None:
        """Neither await nor accept anything more from these peers for this chunk."""
        self._open_sum(chunk).settled.update(indices)

    def lose(self, index: int) -> None:
        """Mark a peer as lost, so that no sum waits for it."""
        self._lost.add(index)

    def is_lost(self, index: int) -> bool:
        """Return whether `lose` has been called for a peer."""
        return index in self._lost

    def waits_for(self, chunk: int, scope: Set[int]) -> Set[int]:
        """Return the peers in `scope` whose updates for a chunk are still expected."""
        return (self._contributors & scope) - self._open_sum(chunk).settled - self._lost

    def take(self, chunk: int, own_index: int, *, goes_up: bool) -> ClosedSum:
        """Close a chunk's sum and return its mean, whose buffer the caller should `recycle`.

        `goes_up` says whether the mean is for an owner above, instead of being the chunk's result.
        """
        open_sum = self._open_sums.pop(chunk, None)
        if open_sum is None or not open_sum.counted:
            return self._empty_sum(chunk)

        weight = self._weight_of(open_sum.counted)
        error_factor = weight / self._roster.weights[own_index] if own_index in open_sum.counted else 0.0
        sum_n = self._allocate(self._run.grid.length(chunk)) if open_sum.sum_n is None else open_sum.sum_n
        if self._kept is None:
            mean_n = np.divide(sum_n, np.float32(weight), out=sum_n)
        else:
            mean_n = average(self._run, self._roster, open_sum.inputs, sum_n, self._is_masked)
        derivation = Derivation(tuple(open_sum.inputs), self_masks=open_sum.self_masks)
        return ClosedSum(frozenset(open_sum.counted), mean_n, error_factor, derivation=derivation)

    def _is_masked(self, signed_input: SignedInput) -> bool:
        """Return whether an input consists of masked integers, which are added up before they are decoded."""
        return False

    def discard(self, chunk: int) -> None:
        """Drop a chunk's sum and recycle its buffer. No thread may be working on it."""
        open_sum = self._open_sums.pop(chunk, None)
        if open_sum is not None and open_sum.sum_n is not None:
            self.recycle(open_sum.sum_n)

    def recycle(self, buffer_n: Vector) -> None:
        """Return a buffer to the pool, after which another sum may overwrite it at any time."""
        if len(self._spare_buffers) < _MAX_SPARE_BUFFERS and buffer_n.size == self._run.grid.chunk_elements:
            self._spare_buffers.append(buffer_n)

    def close(self) -> None:
        """Free all sums now, because an attempt's reference cycles would keep them until a full garbage collection."""
        for chunk in list(self._open_sums):
            self.discard(chunk)
        self._spare_buffers.clear()

    def _allocate(self, elements: int) -> Vector:
        """Return a buffer with arbitrary content, from the pool if possible."""
        if elements == self._run.grid.chunk_elements:
            with suppress(IndexError):  # testing for an empty pool first would race with other threads
                return self._spare_buffers.pop()
        return np.empty(elements, np.float32)

    def _open_sum(self, chunk: int) -> OpenSum:
        return self._open_sums.setdefault(chunk, OpenSum())

    def _empty_sum(self, chunk: int) -> ClosedSum:
        return ClosedSum(frozenset(), np.zeros(self._run.grid.length(chunk), np.float32))

    def _weight_of(self, indices: Iterable[int]) -> int:
        return sum(self._roster.weights[index] for index in indices)

    def _may_count(self, chunk: int, indices: Set[int]) -> bool:
        """Return whether all these peers are contributors that are not settled, so that no update counts twice."""
        return self._open_sum(chunk).settled.isdisjoint(indices) and indices <= self._contributors

    def _mark_counted(self, open_sum: OpenSum, indices: Set[int]) -> None:
        open_sum.counted |= indices
        open_sum.settled |= indices

    def _check_length(self, group_sum: wire.Sum) -> None:
        """Check the norm that a sum states for its updates. Without guards, it must not state any."""
        if group_sum.length:
            raise ProtocolError("a sum with a length, where the charter averages whole updates")


class GuardedOpenSums(OpenSums):
    """An owner's open sums under a charter with guards (`aggregation.guarded`), with one `GuardedSum` per chunk.

    Args:
        run: The run's settings for this round.
        roster: The attempt's roster.
        judge: This peer's evidence about other peers, which outlives the attempt.
        limits: If given, updates that are too long to have come from inner steps are left out.
        keep: If given, it is shown every valid part, so that it can keep some for spot checks.
        kept: Copies the signed inputs, if the run verifies its means.
    """

    def __init__(
        self,
        run: Run,
        roster: Roster,
        judge: Judge,
        limits: MeanLimits | None = None,
        keep: KeepPart | None = None,
        kept: KeptInputs | None = None,
    ) -> None:
        super().__init__(run, roster, kept)
        self._input_limits = InputLimits(run, roster)
        self._limits = limits
        self._keep_part = keep
        self._judge = judge
        judge.begin(roster.round // run.fragments.sweep_rounds, run.charter.training)
        self._round_weight = self._weight_of(self._contributors)
        self._guarded_sums: dict[int, GuardedSum] = {}
        self._own_factors: dict[int, float] = {}
        """For each chunk without a result, the factor by which the guards have scaled this peer's own update."""

    def add_part(self, chunk: int, sender: int, data: Buffer) -> bool:
        if not self._accept_part(chunk, sender, data):
            return False
        self._add_copied_part(chunk, sender, bytes(data))
        return True

    def add_signed_part(self, chunk: int, part: SignedInput) -> None:
        assert self._kept is not None
        sender = min(part.indices)
        if self._accept_part(chunk, sender, part.data):
            # One copy serves both the guards and the voters.
            copied_part = self._kept.copy(part)
            self._add_copied_part(chunk, sender, copied_part.data)
            self._open_sum(chunk).inputs.append(copied_part)

    def _accept_part(self, chunk: int, sender: int, data: Buffer) -> bool:
        """Validate a part, and return whether it may count. If so, it is also offered for spot checks."""
        elements = self._run.grid.length(chunk)
        if not self._may_count(chunk, {sender}):
            self._run.codec.check(data, elements)
            return False
        self._run.check_part(data, elements)
        if self._keep_part is not None:
            self._keep_part(chunk, sender, data)
        return True

    def _add_copied_part(self, chunk: int, sender: int, data: Buffer) -> None:
        guarded = self._guarded_sum(chunk)
        entry = self._roster.participants[sender]
        weight = self._roster.weights[sender]
        guarded.add_part(entry.peer, data, weight, may_be_noise=entry.adds_noise, max_rms=self._max_rms(sender))
        self._mark_counted(self._open_sum(chunk), {sender})

    def _add_sum(self, indices: Set[int], group_sum: wire.Sum) -> bool:
        self.check_sum(group_sum)
        if not self._may_count(group_sum.chunk, indices):
            return False

        guarded = self._guarded_sum(group_sum.chunk)
        peers = [self._roster.peers[index] for index in indices]
        guarded.add_mean(bytes(group_sum.data), self._weight_of(indices), group_sum.length, peers)
        self._mark_counted(self._open_sum(group_sum.chunk), indices)
        return True

    def add_own(self, chunk: int, own_index: int, x_n: Vector) -> None:
        if own_index not in self._open_sum(chunk).settled:
            self._add_own(chunk, own_index, x_n)

    def _add_own_encoded(self, chunk: int, own_index: int, data: Buffer) -> bool:
        if not self._may_count(chunk, {own_index}):
            return False
        self._add_own(chunk, own_index, data)
        return True

    def _add_own(self, chunk: int, own_index: int, x_n: Vector | Buffer) -> None:
        guarded = self._guarded_sum(chunk)
        entry = self._roster.participants[own_index]
        weight = self._roster.weights[own_index]
        guarded.add_own(entry.peer, x_n, weight, may_be_noise=entry.adds_noise, max_rms=self._max_rms(own_index))
        self._mark_counted(self._open_sum(chunk), {own_index})

    def take(self, chunk: int, own_index: int, *, goes_up: bool) -> ClosedSum:
        open_sum = self._open_sums.pop(chunk, None)
        guarded = self._guarded_sums.pop(chunk, None)
        if open_sum is None or guarded is None:
            return self._empty_sum(chunk)

        fragments = self._run.fragments
        fragment = fragments.of_round(self._roster.round)
        statistics_elements = fragments.count_leading(self._run.charter.model.statistics, fragment, chunk)
        merged = guarded.merge(has_statistics=statistics_elements > 0)
        left_out = {self._roster.index[peer] for peer in merged.left_out}
        counted = frozenset(open_sum.counted) - left_out

        own_factor = merged.own_factor
        inputs: list[SignedInput] = []
        if self._kept is not None:
            summed_inputs, lengths_rms = self._as_summed(open_sum.inputs, guarded)
            inputs = self._clip_inputs(chunk, summed_inputs, lengths_rms, counted)
            if inputs != summed_inputs:  # otherwise the guards' mean is already the exact one
                average(self._run, self._roster, inputs, merged.values_n)
            own_parts = [part for part in inputs if not part.is_sum and own_index in part.indices]
            own_factor = min([own_factor, *(part.factor for part in own_parts)])

        # If this peer takes over from the owner above, it sums the chunk a second time, and its own update is then only
        # inside its first sum. So the factor from the first time is remembered.
        if own_factor:
            self._own_factors[chunk] = own_factor
        own_weight = self._roster.weights[own_index] * self._own_factors.get(chunk, 0.0)
        error_factor = 0.0
        if own_index in counted and own_weight:
            error_factor = self._weight_of(counted) / own_weight

        return ClosedSum(
            counted,
            merged.values_n,
            error_factor,
            length=merged.length if goes_up else 0.0,
            length_of_updates=merged.length,
            updates=guarded,
            derivation=Derivation(tuple(inputs)),
        )

    def _as_summed(self, inputs: list[SignedInput], guarded: GuardedSum) -> tuple[list[SignedInput], list[float]]:
        """Return the inputs that the guards have counted, with their factors, and their lengths before scaling."""
        counted_inputs = guarded.counted_inputs()
        length_per_rms = math.sqrt(guarded.elements)
        summed_inputs: list[SignedInput] = []
        lengths_rms: list[float] = []
        for signed_input in inputs:
            mean_input = counted_inputs.get(frozenset(self._roster.peers[index] for index in signed_input.indices))
            if mean_input is not None:
                summed_inputs.append(replace(signed_input, factor=mean_input.factor))
                lengths_rms.append(mean_input.norm / length_per_rms)
        return summed_inputs, lengths_rms

    def _clip_inputs(
        self, chunk: int, inputs: list[SignedInput], lengths_rms: list[float], counted: frozenset[int]
    ) -> list[SignedInput]:
        """Return the inputs with their factors brought within the limits that voters check."""
        assert self._limits is not None
        max_mean_rms = self._limits.max_rms(chunk, self._roster.bitmap(counted))
        return self._input_limits.clip(inputs, lengths_rms, max_mean_rms)

    def discard(self, chunk: int) -> None:
        super().discard(chunk)
        self._own_factors.pop(chunk, None)
        self._guarded_sums.pop(chunk, None)

    def _check_length(self, group_sum: wire.Sum) -> None:
        """Check that a sum's stated length is within the charter's bound, and that the sum does not exceed it."""
        elements = self._run.grid.length(group_sum.chunk)
        codec = self._run.codec
        stated_rms = group_sum.length / math.sqrt(elements)
        if not 0 <= stated_rms <= max_quantised_norm(codec, self._run.charter.reduce.max_rms):  # NaN fails as well
            raise ProtocolError("a sum whose length is above the charter's norm bound (reduce.max_rms)")
        # An honest owner states a length of 0 for values so tiny that their squares underflow.
        if not codec.is_within(group_sum.data, elements, max_quantised_norm(codec, stated_rms) + ZERO_RMS):
            raise ProtocolError("a sum that is longer than its updates are")

    def _max_rms(self, index: int) -> float:
        if self._limits is None:
            return math.inf
        return self._limits.max_update_rms(index)

    def _guarded_sum(self, chunk: int) -> GuardedSum:
        if chunk not in self._guarded_sums:
            run = self._run
            self._guarded_sums[chunk] = GuardedSum(
                run.codec,
                self._judge,
                self._round_weight,
                run.grid.length(chunk),
                self._input_limits.median_votes,
                bounds_claims=run.bounds_claims,
                roster_indices=None if self._kept is None else self._roster.index,
                allocate=self._allocate,
            )
        return self._guarded_sums[chunk]
