"""Searches for the best hyperparameters, and for the amount of data-parallel training that reaches a given loss.

That amount is a swarm's *worth*. It is counted in *replicas*, each of which trains on as many tokens as one peer. The
caller supplies the function that trains.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from statistics import mean
from typing import Literal, Self

import msgspec
from msgspec.structs import asdict, replace

MAX_TRIALS = 10
"""A search ends after this many trials for each axis, even if it has not found the best values."""
_NOISE = 0.002
"""Seeds differ by more than this share of the loss. A search accepts a smaller gain, but does not continue from it."""

Bound = Literal["", "at most", "at least", "roughly"]
"""Qualifies a figure that is only a bound. It is empty for a measured one, and "roughly" for a mean of mixed bounds."""

Axis = Mapping[str, float]
"""A direction in which to search: the factors by which one step multiplies the fields of `Tuning` that it names."""


class Worth(msgspec.Struct, frozen=True):
    """The number of data-parallel replicas that reach the same loss as a swarm."""

    replicas: float
    bound: Bound = ""

    def __str__(self) -> str:
        digits = 1 if self.replicas >= 10 else 2
        return f"{self.bound} {self.replicas:.{digits}f}".strip()

    @classmethod
    def mean(cls, worths: Sequence[Self]) -> Self:
        """Return the mean of several worths, which is a bound if any of them is."""
        bounds: set[Bound] = {worth.bound for worth in worths if worth.bound}
        bound: Bound = ""
        if len(bounds) > 1:
            bound = "roughly"
        elif bounds:
            bound = bounds.pop()
        return cls(mean(worth.replicas for worth in worths), bound)


class Tuning(msgspec.Struct, frozen=True, order=True):
    """The hyperparameters that a search may change."""

    rate: float
    weight_decay: float
    replicas: float
    """The batch size, in batches of one peer."""


class Tried(Tuning, frozen=True):
    """One trial of a search, with its loss."""

    bits_per_byte: float


class Search(msgspec.Struct, frozen=True):
    """The result of `tune`."""

    best: Tuning
    is_bracketed: bool
    """Whether the search ended at a point whose neighbours on all axes were no better, except by noise."""
    tried: tuple[Tried, ...]


async def tune(loss_at: Callable[[Tuning], Awaitable[float]], first: Tuning, axes: Sequence[Axis]) -> Search:
    """Run coordinate descent: step forwards or backwards along each axis, until that no longer lowers the loss."""
    centre = first
    losses: dict[Tuning, float] = {}
    while True:
        untried = _next_trials(centre, axes, losses)
        if not untried or len(losses) >= MAX_TRIALS * len(axes):
            break
        new_losses = await asyncio.gather(*map(loss_at, untried))
        losses.update(zip(untried, new_losses, strict=True))
        best = min(losses, key=losses.__getitem__)
        if losses[best] < losses[centre] * (1 - _NOISE):
            centre = best

    tried = tuple(Tried(**asdict(tuning), bits_per_byte=losses[tuning]) for tuning in sorted(losses))
    return Search(min(losses, key=losses.__getitem__), is_bracketed=not untried, tried=tried)


def _next_trials(centre: Tuning, axes: Sequence[Axis], losses: dict[Tuning, float]) -> list[Tuning]:
    """Return the untried points among the centre and its two neighbours, on the first axis that has any."""
    for axis in axes:
        points = [_moved(centre, axis, steps) for steps in (0, -1, 1)]
        untried = [point for point in points if point not in losses]
        if untried:
            return untried
    return []


def _moved(tuning: Tuning, axis: Axis, steps: int) -> Tuning:
    changes = {name: getattr(tuning, name) * factor**steps for name, factor in axis.items()}
    return replace(tuning, **changes)


async def search_worth(
    bits_per_byte: float,
    loss_of: Callable[[float], Awaitable[float]],
    *,
    first_replicas: float,
    min_replicas: float,
    max_replicas: float,
) -> Worth:
    """Return the replicas with which a baseline reaches the loss `bits_per_byte`. `loss_of` trains such a baseline.

    Beginning at `first_replicas`, it halves or doubles the replicas until two neighbours enclose the loss, and
    interpolates in their logarithm. Nothing is extrapolated, so outside the range from `min_replicas` to `max_replicas`
    the result is only a bound.
    """
    replicas = first_replicas
    loss = await loss_of(first_replicas)
    needs_more = loss > bits_per_byte
    factor = 2.0 if needs_more else 0.5
    while min_replicas <= replicas * factor <= max_replicas:
        next_loss = await loss_of(replicas * factor)
        if (next_loss > bits_per_byte) != needs_more:
            fraction_of_step = (loss - bits_per_byte) / (loss - next_loss)
            return Worth(replicas * math.pow(factor, fraction_of_step))
        replicas *= factor
        loss = next_loss
    return Worth(replicas, "at least" if needs_more else "at most")


def against_better_optimizer(worths: Sequence[Worth]) -> Worth:
    """Return the worth against the better of the baselines' optimizers, which is the one that needs fewer replicas."""
    tie_breaks = {"at most": -1, "at least": 1}
    return min(worths, key=lambda worth: (worth.replicas, tie_breaks.get(worth.bound, 0)))
