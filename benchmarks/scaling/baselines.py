"""Trains and tunes the baselines of `tapestry bench scaling`, to find what a swarm is worth.

A *baseline* is an ordinary data-parallel training. Its *budget* is its number of tokens, counted in batches of one
peer, and its batch size is counted in *replicas*, each of which has one peer's batch. A swarm's *worth* is the budget
with which a baseline reaches the swarm's loss, divided by the batches of one of its peers.

Baselines are trained on demand, for budgets that differ by factors of two. Each is tuned with the first seed, and the
other seeds reuse its hyperparameters. How much is tuned depends on the setting (`setting.py`):

- In a short one, only the learning rate is tuned. A baseline makes as many steps as a peer, with either optimizer.
- In `long`, the learning rate, the weight decay and the batch are tuned, for the optimizer that is better at first.
- `long-large` does the same up to a quarter of the swarm's tokens, and larger baselines keep those values.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import asdict, replace

from benchmarks.scaling.jobs import SIZES, Size
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.report import Baseline
from benchmarks.scaling.setting import OPTIMIZERS, Setting
from benchmarks.scaling.worth import Axis, Search, Tuning, Worth, search_worth, tune

# Where the tuning of a baseline begins. The rate applies to a model of `_FIRST_WIDTH`.
_FIRST_RATE = 8e-3
_FIRST_WIDTH = 48
_FIRST_REPLICAS = 4.0

_MAX_REPLICAS = 64
_REPLICA_RANGE_FACTOR = 4
"""Short baselines begin at the fewest peers divided by this, and end at the most peers times this."""
_LARGE_TUNED_BUDGET = 1 / 4
"""The largest baseline of `long-large` that is tuned. Tuning the next two would take a processor another hour."""

_LONG_AXES: tuple[Axis, ...] = (
    # A larger batch wants a higher rate.
    {"replicas": 2, "rate": 2},
    {"replicas": 2},
    {"rate": 2},
    {"weight_decay": 2},
    # Each step shrinks the weights by the product of rate and decay. A change to either alone also changes that
    # product, which can hide the gain from a higher rate and stop the search early, to the swarms' advantage.
    {"rate": 2, "weight_decay": 0.5},
)


@dataclass(frozen=True, kw_only=True)
class _Budgets:
    """The range of budgets that a search may try, and the one with which it begins."""

    smallest: float
    first: float
    largest: float


def _budgets(size: Size, steps: int, peers: Sequence[int]) -> _Budgets:
    """Return the budgets for swarms of these sizes. `steps` are those of all peers in a long setting, else of one."""
    if size.is_long:
        return _Budgets(smallest=steps / 64, first=steps / 8, largest=float(steps))
    first_replicas = 2.0 ** max(0, math.floor(math.log2(min(peers) / _REPLICA_RANGE_FACTOR)))
    max_replicas = min(_MAX_REPLICAS, _REPLICA_RANGE_FACTOR * max(peers))
    # The smallest baseline has a single sequence in each step.
    return _Budgets(smallest=steps / size.batch_size, first=steps * first_replicas, largest=steps * max_replicas)


def first_rate(size: Size) -> float:
    """Return the learning rate at which a search begins. It is halved for each doubling of the model's width."""
    doublings = max(0, round(math.log2(size.hidden_size / _FIRST_WIDTH)))
    return _FIRST_RATE / 2.0**doublings


class Baselines:
    """The baselines of one measurement. It asks the pool to train each when a search first needs it."""

    def __init__(self, setting: Setting, size: Size, pool: Pool, peers: Sequence[int], tuning_seed: int) -> None:
        self._setting = setting
        self._size = size
        self._pool = pool
        self._tuning_seed = tuning_seed
        self._steps = setting.rounds * setting.defaults.training.round_steps
        self._budgets = _budgets(size, self._steps, peers)
        self._searches: dict[tuple[str, float], Search] = {}
        """The tuning of each baseline, by optimizer and budget."""
        self._losses: dict[tuple[str, float], dict[int, float]] = {}
        """The loss of each tuned baseline, by optimizer and budget, and then by seed."""

    def results(self) -> tuple[Baseline, ...]:
        """Return the results of all baselines that have been needed so far."""
        return tuple(
            Baseline(
                optimizer=optimizer,
                tokens=self._size.tokens_in(budget),
                **asdict(search.best),
                is_bracketed=search.is_bracketed,
                tried=search.tried,
                bits_per_byte=dict(sorted(self._losses[optimizer, budget].items())),
            )
            for (optimizer, budget), search in sorted(self._searches.items())
        )

    async def worths(self, bits_per_byte: float, peer_steps: int, seed: int) -> list[Worth]:
        """Return a swarm's worth against each of `OPTIMIZERS`, given its loss and the steps of one of its peers."""
        worth_against = partial(self._worth, bits_per_byte, peer_steps, seed)
        if not self._size.is_long:
            return await asyncio.gather(*map(worth_against, OPTIMIZERS))

        # Long baselines are expensive, so only the better optimizer is searched. The other would need at least as much.
        first_losses = await asyncio.gather(
            *(self._tuned_loss(optimizer, self._tuning_seed, self._budgets.first) for optimizer in OPTIMIZERS)
        )
        _, better_optimizer = min(zip(first_losses, OPTIMIZERS, strict=True))
        worth = await worth_against(better_optimizer)
        other_worth = Worth(worth.replicas, "roughly" if worth.bound == "at most" else "at least")
        return [worth if optimizer == better_optimizer else other_worth for optimizer in OPTIMIZERS]

    async def _worth(self, bits_per_byte: float, peer_steps: int, seed: int, optimizer: str) -> Worth:
        # The search is given budgets in place of replicas, so its result is a budget too.
        budget = await search_worth(
            bits_per_byte,
            partial(self._tuned_loss, optimizer, seed),
            first_replicas=self._budgets.first,
            min_replicas=self._budgets.smallest,
            max_replicas=self._budgets.largest,
        )
        return Worth(budget.replicas / peer_steps, budget.bound)

    async def _tuned_loss(self, optimizer: str, seed: int, budget: float) -> float:
        tuning = await self._tune(optimizer, budget)
        bits = await self._train(optimizer, seed, budget, tuning)
        self._losses.setdefault((optimizer, budget), {})[seed] = bits
        return bits

    async def _tune(self, optimizer: str, budget: float) -> Tuning:
        """Tune a baseline, and return its best hyperparameters.

        The search begins at those of the neighbouring budget, half or twice as large, that is closer to the first one.
        """
        if budget == self._budgets.first:
            start = Tuning(first_rate(self._size), self._setting.defaults.training.inner_weight_decay, _FIRST_REPLICAS)
        else:
            neighbour = budget / 2 if budget > self._budgets.first else budget * 2
            start = await self._tune(optimizer, neighbour)

        axes: Sequence[Axis]
        if not self._size.is_long:
            start = replace(start, replicas=budget / self._steps)
            axes = [{"rate": 2}]
        elif self._size == SIZES["long-large"] and budget > _LARGE_TUNED_BUDGET * self._steps:
            axes = [{}]  # nothing is varied, so the neighbour's values are kept
        else:
            axes = _LONG_AXES
        search = await tune(partial(self._train, optimizer, self._tuning_seed, budget), start, axes)
        self._searches[optimizer, budget] = search
        return search.best

    async def _train(self, optimizer: str, seed: int, budget: float, tuning: Tuning) -> float:
        """Train one baseline, and return its held-out loss."""
        # A search may ask for less than one sequence, or less than one step. It then finds no gain, and ends.
        replicas = max(1 / self._size.batch_size, min(budget, tuning.replicas))
        job = self._setting.baseline(optimizer, replicas, tuning.rate, seed)
        training = replace(job.training, inner_weight_decay=tuning.weight_decay)
        job = replace(job, training=training, steps=round(budget / replicas))
        return (await self._pool.result(job)).scores[0]
