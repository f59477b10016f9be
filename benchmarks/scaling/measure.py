"""`tapestry bench scaling` trains swarms, and finds how much data-parallel training reaches the same held-out loss.

A swarm's *worth* is the number of tokens that such a baseline needs, divided by the tokens of one peer. Baselines are
trained on demand. Each is tuned with the first seed, and the other seeds reuse its hyperparameters:

- In the `long` setting, a baseline's learning rate, weight decay and batch are tuned. It uses the optimizer that is
  better with an eighth of the swarm's tokens.
- `long-large` does the same up to a quarter of the swarm's tokens, and larger baselines keep those values.
- In the `short` setting, only the learning rate is tuned. A baseline makes as many steps as a peer, with the better
  optimizer.

`setting.py` defines what is trained, `jobs.py` and `training.py` run one training, `pool.py` runs and caches many, and
`worth.py` has the searches.
"""

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import mean

from msgspec.structs import asdict, replace

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.scaling.jobs import SIZES, ByteTask, Size
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.report import Baseline, Document, Result, SeedResult, bars
from benchmarks.scaling.setting import (
    DEFAULTS,
    OPTIMIZERS,
    RELEASE_0_8,
    RELEASE_0_9,
    Row,
    Setting,
    device_for,
    long_rows,
    pool_on,
    reproducing_options,
    short_rows,
)
from benchmarks.scaling.worth import Search, Tuning, Worth, against_better_optimizer, search_worth, tune
from peers.machine.device import DeviceChoice

# The defaults. The hyperparameters were chosen on German with seed 0, so they are judged on other text and seeds.
PEERS = (1, 2, 8, 32)
SEEDS = (1,)
LANGUAGES = ("fr", "id")

# Where the tuning of a baseline begins. The rate applies to a model of `_FIRST_WIDTH`.
_FIRST_RATE = 8e-3
_FIRST_WIDTH = 48
_FIRST_REPLICAS = 4.0

_MAX_REPLICAS = 64
_REPLICA_RANGE_FACTOR = 4
"""Short baselines begin at the fewest peers divided by this, and end at the most peers times this."""
_LONG_BUDGETS = (1 / 64, 1 / 8, 1.0)
"""The smallest, the first and the largest long baseline, as shares of a swarm's tokens."""
_LARGE_TUNED_BUDGET = 1 / 4
"""The largest baseline of `long-large` that is tuned. Tuning the next two would take a processor another hour."""
_CURVE_SHARES = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 0.8, 0.9)
"""The shares of its rounds after which a swarm is scored, for its loss curve."""


def run(
    peers: Sequence[int],
    seeds: Sequence[int],
    languages: Sequence[str],
    *,
    size: str,
    is_rough: bool,
    device_choice: DeviceChoice | None,
    notify: ProgressLog,
) -> Document:
    """Measure all rows for these numbers of peers. An empty sequence stands for the default.

    Raises:
        TapestryError: The device or the text is not available, or a training's process has died.
    """
    peers = sorted(set(peers or PEERS))
    seeds = list(dict.fromkeys(seeds or SEEDS))
    languages = sorted(set(languages or LANGUAGES))
    machine = fingerprint()
    device = device_for(size, device_choice)
    setting = Setting.for_new_model(SIZES[size], languages, notify, device.kind)

    is_long = bool(SIZES[size].outer_steps)
    rows: list[Row] = []
    for count in peers:
        rows += long_rows(setting, SIZES[size], is_rough, count) if is_long else short_rows(setting, count)
    if size.endswith("large"):  # a processor can afford only the main rows at this size
        rows = [row for row in rows if row.name in (DEFAULTS, RELEASE_0_9, RELEASE_0_8)]
    with pool_on(device, notify) as pool:
        measurement = Measurement(setting, SIZES[size], pool, peers, seeds)
        results = asyncio.run(measurement.results(rows))

    arguments = reproducing_options(
        None if size == "long" else size,
        device_choice,
        peers=(peers, PEERS),
        seed=(seeds, SEEDS),
        language=(languages, LANGUAGES),
    )
    if is_rough:
        arguments.append("--rough")
    assert isinstance(setting.task, ByteTask)
    return Document(
        **setting.report_fields(device, pool, seeds, arguments),
        machine=machine,
        languages=tuple(languages),
        text_bytes=sum(Path(path).stat().st_size for path in setting.task.train),
        size=SIZES[size],
        weights=setting.defaults.weights,
        results=results,
        baselines=measurement.baselines(),
        bars=bars(results, is_long=is_long),
        trainings=len(pool.trained) + len(pool.cached),
        cached_trainings=len(pool.cached),
    )


class Measurement:
    """Requests from the pool all trainings that some rows need.

    A baseline's *budget* is its number of tokens, counted in batches of one peer.
    """

    def __init__(self, setting: Setting, size: Size, pool: Pool, peers: Sequence[int], seeds: Sequence[int]) -> None:
        self._setting = setting
        self._size = size
        self._pool = pool
        self._seeds = seeds
        self._steps = setting.rounds * setting.defaults.training.round_steps
        if size.outer_steps:
            # A long setting. `outer_steps` is 0 in a short one.
            self._min_budget, self._first_budget, self._max_budget = (share * self._steps for share in _LONG_BUDGETS)
        else:
            first_replicas = 2.0 ** max(0, math.floor(math.log2(min(peers) / _REPLICA_RANGE_FACTOR)))
            self._min_budget = self._steps / size.batch_size
            self._first_budget = self._steps * first_replicas
            self._max_budget = self._steps * min(_MAX_REPLICAS, _REPLICA_RANGE_FACTOR * max(peers))
        # Wider models need lower rates, so the search begins lower.
        self._first_rate = _FIRST_RATE / 2.0 ** max(0, round(math.log2(size.hidden_size / _FIRST_WIDTH)))
        self._searches: dict[tuple[str, float], Search] = {}
        """The tuning of each baseline, by optimizer and budget."""
        self._losses: dict[tuple[str, float], dict[int, float]] = {}
        """The loss of each tuned baseline, by optimizer and budget, and then by seed."""

    async def results(self, rows: Sequence[Row]) -> tuple[Result, ...]:
        """Measure all rows concurrently."""
        return tuple(await asyncio.gather(*map(self._result, rows)))

    def baselines(self) -> tuple[Baseline, ...]:
        """Return the baselines that the results have needed."""
        return tuple(
            Baseline(
                optimizer=optimizer,
                tokens=self._tokens(budget),
                **asdict(search.best),
                is_bracketed=search.is_bracketed,
                tried=search.tried,
                bits_per_byte=dict(sorted(self._losses[optimizer, budget].items())),
            )
            for (optimizer, budget), search in sorted(self._searches.items())
        )

    async def _result(self, row: Row) -> Result:
        swarm = row.swarm
        training = row.charter.training
        scored_rounds = tuple(sorted({round(share * swarm.rounds) for share in _CURVE_SHARES} - {0, swarm.rounds}))

        async def loss_curve(seed: int, rate: float) -> tuple[float, ...]:
            charter = replace(row.charter, training=replace(training, inner_lr=rate))
            job = replace(self._setting.job(charter, swarm, seed), scored_rounds=scored_rounds)
            return (await self._pool.result(job)).scores

        async def final_loss_of_first_seed(tuning: Tuning) -> float:
            return (await loss_curve(self._seeds[0], tuning.rate))[-1]

        async def measure_seed(seed: int, rate: float) -> SeedResult:
            losses = await loss_curve(seed, rate)
            adamw, muon = await self._worths(losses[-1], swarm.rounds * training.round_steps, seed)
            return SeedResult(seed, losses[-1], against_better_optimizer([adamw, muon]), adamw, muon, losses)

        rate = training.inner_lr
        tried = ()
        if row.searches_rate:
            start = Tuning(self._first_rate, training.inner_weight_decay, 1)
            search = await tune(final_loss_of_first_seed, start, [("rate",)])
            rate = search.best.rate
            tried = search.tried

        seed_results = await asyncio.gather(*(measure_seed(seed, rate) for seed in self._seeds))
        worth = Worth.mean([result.worth for result in seed_results])
        worth_against_adamw = Worth.mean([result.adamw for result in seed_results])
        curve_tokens = [
            self._tokens(replace(swarm, rounds=rounds).total_speed * rounds * training.round_steps)
            for rounds in (*scored_rounds, swarm.rounds)
        ]
        return Result(
            name=row.name,
            peers=len(swarm.speeds),
            bits_per_byte=mean(result.bits_per_byte for result in seed_results),
            worth=worth.replicas,
            worth_bound=worth.bound,
            worth_against_adamw=worth_against_adamw.replicas,
            adamw_bound=worth_against_adamw.bound,
            total_speed=swarm.total_speed,
            inner_steps=training.inner_steps,
            outer_steps=swarm.rounds // training.fragments,
            tokens=tuple(curve_tokens),
            optimizer=training.recipe.optimizer,
            rate=rate,
            tried=tried,
            seeds=tuple(seed_results),
        )

    async def _worths(self, bits_per_byte: float, peer_steps: int, seed: int) -> list[Worth]:
        """Return the worth of a swarm with this loss, against a baseline with each of `OPTIMIZERS`."""

        async def worth_against(optimizer: str) -> Worth:
            loss_of = partial(self._tuned_loss, optimizer, seed)
            budget = await search_worth(
                bits_per_byte,
                loss_of,
                first_replicas=self._first_budget,
                min_replicas=self._min_budget,
                max_replicas=self._max_budget,
            )
            return Worth(budget.replicas / peer_steps, budget.bound)

        if not self._size.outer_steps:
            return await asyncio.gather(*map(worth_against, OPTIMIZERS))

        # Long baselines are expensive, so only the better optimizer is searched. For the other, that gives a bound.
        losses = await asyncio.gather(
            *(self._tuned_loss(name, self._seeds[0], self._first_budget) for name in OPTIMIZERS)
        )
        _, better_optimizer = min(zip(losses, OPTIMIZERS, strict=True))
        worth = await worth_against(better_optimizer)
        bound = Worth(worth.replicas, "roughly" if worth.bound == "at most" else "at least")
        return [worth if optimizer == better_optimizer else bound for optimizer in OPTIMIZERS]

    async def _tuned_loss(self, optimizer: str, seed: int, budget: float) -> float:
        tuning = await self._tuning(optimizer, budget)
        bits = await self._loss(optimizer, seed, budget, tuning)
        self._losses.setdefault((optimizer, budget), {})[seed] = bits
        return bits

    async def _tuning(self, optimizer: str, budget: float) -> Tuning:
        """Tune a baseline, and return its best hyperparameters.

        The search begins at those of the neighbouring budget, half or twice as large, that is closer to the first one.
        """
        if budget == self._first_budget:
            start = Tuning(self._first_rate, self._setting.defaults.training.inner_weight_decay, _FIRST_REPLICAS)
        else:
            neighbour = budget / 2 if budget > self._first_budget else budget * 2
            start = await self._tuning(optimizer, neighbour)

        if not self._size.outer_steps:
            start = replace(start, replicas=budget / self._steps)
            axes = [("rate",)]
        elif self._size == SIZES["long-large"] and budget > _LARGE_TUNED_BUDGET * self._steps:
            axes = [()]  # nothing is varied, so the neighbour's values are kept
        else:
            axes = [("replicas", "rate"), ("rate",), ("weight_decay",)]  # a larger batch wants a higher rate
        search = await tune(partial(self._loss, optimizer, self._seeds[0], budget), start, axes)
        self._searches[optimizer, budget] = search
        return search.best

    async def _loss(self, optimizer: str, seed: int, budget: float, tuning: Tuning) -> float:
        # A search may ask for less than one sequence, or less than one step. It then finds no gain, and ends.
        replicas = max(1 / self._size.batch_size, min(budget, tuning.replicas))
        job = self._setting.baseline(optimizer, replicas, tuning.rate, seed)
        training = replace(job.training, inner_weight_decay=tuning.weight_decay)
        job = replace(job, training=training, steps=round(budget / replicas))
        return (await self._pool.result(job)).scores[0]

    def _tokens(self, batches: float) -> int:
        return round(batches * self._size.batch_size * self._size.sequence_length)
