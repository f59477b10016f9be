"""Finds the best hyperparameters, and how much data-parallel training reaches a loss. Trains nothing itself."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from statistics import mean
from typing import Literal, Self

import msgspec
from msgspec.structs import asdict, replace

MAX_RATES = 10
"""A search ends after so many trials for each of its hyperparameters, even if it has not found their best values."""
_NOISE = 0.002
"""Seeds differ by more than this share of the loss. A search takes such a gain, but does not go on from it."""

Bound = Literal["", "at most", "at least", "roughly"]
"""Empty for a measured figure. A mean of upper and lower bounds is rough."""


class Worth(msgspec.Struct, frozen=True):
    """A number of data-parallel replicas."""

    replicas: float
    bound: Bound = ""

    def __str__(self) -> str:
        return f"{self.bound} {self.replicas:.{1 if self.replicas >= 10 else 2}f}".strip()

    @classmethod
    def mean(cls, several: Sequence[Self]) -> Self:
        bounds: set[Bound] = {one.bound for one in several if one.bound}
        bound: Bound = "roughly" if len(bounds) > 1 else bounds.pop() if bounds else ""
        return cls(mean(one.replicas for one in several), bound)


class Tuning(msgspec.Struct, frozen=True, order=True):
    """The hyperparameters that a search may change."""

    rate: float
    weight_decay: float
    replicas: float
    """The batch, in batches of one peer."""


class Tried(Tuning, frozen=True):
    bits_per_byte: float


class Search(msgspec.Struct, frozen=True):
    best: Tuning
    is_bracketed: bool
    """Whether the search ended at a point whose neighbours on all axes were no better but for noise."""
    tried: tuple[Tried, ...]


async def tune(loss_at: Callable[[Tuning], Awaitable[float]], first: Tuning, axes: Sequence[Sequence[str]]) -> Search:
    """Coordinate descent: halves or doubles the values that each axis names, until no such change lowers the loss."""

    def moved(names: Sequence[str], factor: float) -> Tuning:
        return replace(centre, **{name: getattr(centre, name) * factor for name in names})

    centre, losses = first, dict[Tuning, float]()
    while True:
        lines = ([moved(names, factor) for factor in (1, 0.5, 2)] for names in axes)
        untried = next(filter(None, ([one for one in line if one not in losses] for line in lines)), None)
        if untried is None or len(losses) >= MAX_RATES * len(axes):
            tried = tuple(Tried(**asdict(one), bits_per_byte=losses[one]) for one in sorted(losses))
            return Search(min(losses, key=losses.__getitem__), untried is None, tried)
        losses.update(zip(untried, await asyncio.gather(*map(loss_at, untried)), strict=True))
        if losses[best := min(losses, key=losses.__getitem__)] < losses[centre] * (1 - _NOISE):
            centre = best


async def search_worth(
    bits_per_byte: float, loss_of: Callable[[float], Awaitable[float]], *, first: float, least: float, most: float
) -> Worth:
    """Halves or doubles the replicas until two neighbours enclose the loss, and interpolates in their logarithm.

    Beyond `least` and `most` the result is a bound: nothing is extrapolated.
    """
    replicas, loss = first, await loss_of(first)
    factor = 2.0 if loss > bits_per_byte else 0.5
    while least <= replicas * factor <= most:
        next_loss = await loss_of(replicas * factor)
        if (next_loss > bits_per_byte) != (loss > bits_per_byte):
            return Worth(replicas * math.pow(factor, (loss - bits_per_byte) / (loss - next_loss)))
        replicas, loss = replicas * factor, next_loss
    return Worth(replicas, "at least" if factor > 1 else "at most")


def against_the_better(several: Sequence[Worth]) -> Worth:
    """The better optimizer needs fewer replicas."""
    return min(several, key=lambda one: (one.replicas, {"at most": -1, "at least": 1}.get(one.bound, 0)))
