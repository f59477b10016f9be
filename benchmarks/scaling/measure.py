"""`tapestry bench scaling`: trains swarms, and finds how much data-parallel training reaches the same held-out loss.

A swarm's worth is the tokens that such a baseline needs, over the tokens of one peer. Baselines are trained as the rows
need them. The first seed tunes each of them, and other seeds take its hyperparameters.

    setting     a baseline is tuned in          and has
    long        rate, weight decay and batch    the optimizer that is better with an eighth of the tokens
    long-large  the same, up to a quarter of a swarm's tokens; larger baselines keep those values
    short       rate                            as many steps as a peer, and the better optimizer

    jobs.py, training.py        one training           pool.py     many at once, and their cache
    setting.py                  what is trained        worth.py    the searches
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
from benchmarks.scaling.report import Baseline, Document, OfSeed, Result, bars
from benchmarks.scaling.setting import (
    DEFAULTS,
    OPTIMIZERS,
    RELEASE_0_8,
    RELEASE_0_9,
    Row,
    Setting,
    device_for,
    long_rows,
    options,
    pool_on,
    short_rows,
)
from benchmarks.scaling.worth import Search, Tuning, Worth, against_the_better, search_worth, tune
from peers.machine.device import Choice

PEERS, SEEDS, LANGUAGES = (1, 2, 8, 32), (1,), ("fr", "id")
"""By default. The recipe was chosen on German with seed 0, so it is judged on others."""
_FIRST_RATE, _FIRST_WIDTH, _FIRST_REPLICAS = 8e-3, 48, 4.0
_MAX_REPLICAS = 64
_FROM_PEERS = 4
"""Short baselines begin at this fraction of the fewest peers, and end at this multiple of the most."""
_LONG_BUDGETS = 1 / 64, 1 / 8, 1.0
"""The least, the first and the largest long baseline, as shares of a swarm's tokens."""
_LARGE_TUNED_BUDGET = 1 / 4
"""The largest baseline of `long-large` that is searched. Searching the next two would take a processor another hour."""
_CURVE = 1 / 16, 1 / 8, 1 / 4, 1 / 2, 0.8, 0.9
"""Shares of its rounds after which a swarm is scored on the way."""


def run(
    peers: Sequence[int],
    seeds: Sequence[int],
    languages: Sequence[str],
    *,
    size: str,
    is_rough: bool,
    on: Choice | None,
    say: ProgressLog,
) -> Document:
    """Measures the rows of these numbers of peers. An empty sequence stands for the default.

    Raises:
        TapestryError: the device or the text cannot be had, or a training's process has died.
    """
    peers, seeds = sorted(set(peers or PEERS)), list(dict.fromkeys(seeds or SEEDS))
    languages, machine, device = sorted(set(languages or LANGUAGES)), fingerprint(), device_for(size, on)
    setting = Setting.of(SIZES[size], languages, say, device.kind)
    is_long = bool(SIZES[size].outer_steps)
    rows_of = partial(long_rows, setting, SIZES[size], is_rough) if is_long else partial(short_rows, setting)
    rows = [row for count in peers for row in rows_of(count)]
    if size.endswith("large"):  # a check that a processor can afford
        rows = [row for row in rows if row.name in (DEFAULTS, RELEASE_0_9, RELEASE_0_8)]
    with pool_on(device, say) as pool:
        measurement = Measurement(setting, SIZES[size], pool, peers, seeds)
        results = asyncio.run(measurement.results(rows))
    words = options(
        None if size == "long" else size, on, peers=(peers, PEERS), seed=(seeds, SEEDS), language=(languages, LANGUAGES)
    )
    assert isinstance(setting.task, ByteTask)
    return Document(
        **setting.described(device, pool, seeds, words + ["--rough"] * is_rough),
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
    """Asks the pool for the trainings that some rows need. A baseline's budget is its tokens, in batches of a peer."""

    def __init__(self, setting: Setting, size: Size, pool: Pool, peers: Sequence[int], seeds: Sequence[int]) -> None:
        self._setting, self._size, self._pool, self._seeds = setting, size, pool, seeds
        self._steps = steps = setting.rounds * setting.defaults.training.round_steps
        if size.outer_steps:
            self._least, self._first, self._most = (share * steps for share in _LONG_BUDGETS)
        else:
            self._least, self._most = steps / size.batch_size, steps * min(_MAX_REPLICAS, _FROM_PEERS * max(peers))
            self._first = steps * 2.0 ** max(0, math.floor(math.log2(min(peers) / _FROM_PEERS)))
        # Where the search for a best rate begins. Wider models need lower rates.
        self._first_rate = _FIRST_RATE / 2.0 ** max(0, round(math.log2(size.hidden_size / _FIRST_WIDTH)))
        self._searches: dict[tuple[str, float], Search] = {}
        self._losses: dict[tuple[str, float], dict[int, float]] = {}

    async def results(self, rows: Sequence[Row]) -> tuple[Result, ...]:
        return tuple(await asyncio.gather(*map(self._result, rows)))

    def baselines(self) -> tuple[Baseline, ...]:
        """Those that the results have needed."""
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
        swarm, training = row.swarm, row.charter.training
        scored = tuple(sorted({round(share * swarm.rounds) for share in _CURVE} - {0, swarm.rounds}))

        async def curve(seed: int, rate: float) -> tuple[float, ...]:
            job = self._setting.job(replace(row.charter, training=replace(training, inner_lr=rate)), swarm, seed)
            return (await self._pool.result(replace(job, scored_rounds=scored))).scores

        async def first_loss(tuning: Tuning) -> float:
            return (await curve(self._seeds[0], tuning.rate))[-1]

        async def of_seed(seed: int, rate: float) -> OfSeed:
            losses = await curve(seed, rate)
            adamw, muon = await self._worths(losses[-1], swarm.rounds * training.round_steps, seed)
            return OfSeed(seed, losses[-1], against_the_better([adamw, muon]), adamw, muon, losses)

        rate, tried = training.inner_lr, ()
        if row.searches_rate:
            search = await tune(first_loss, Tuning(self._first_rate, training.inner_weight_decay, 1), [("rate",)])
            rate, tried = search.best.rate, search.tried
        seeds = await asyncio.gather(*(of_seed(seed, rate) for seed in self._seeds))
        worth, adamw = Worth.mean([one.worth for one in seeds]), Worth.mean([one.adamw for one in seeds])
        so_far = (replace(swarm, rounds=rounds) for rounds in (*scored, swarm.rounds))
        return Result(
            name=row.name,
            peers=len(swarm.speeds),
            bits_per_byte=mean(one.bits_per_byte for one in seeds),
            worth=worth.replicas,
            worth_bound=worth.bound,
            worth_against_adamw=adamw.replicas,
            adamw_bound=adamw.bound,
            total_speed=swarm.total_speed,
            inner_steps=training.inner_steps,
            outer_steps=swarm.rounds // training.fragments,
            tokens=tuple(self._tokens(one.total_speed * one.rounds * training.round_steps) for one in so_far),
            optimizer=training.recipe.optimizer,
            rate=rate,
            tried=tried,
            seeds=tuple(seeds),
        )

    async def _worths(self, bits_per_byte: float, peer_steps: int, seed: int) -> list[Worth]:
        """Against each of `OPTIMIZERS`."""

        async def against(optimizer: str) -> Worth:
            loss_of = partial(self._tuned_loss, optimizer, seed)
            budget = await search_worth(bits_per_byte, loss_of, first=self._first, least=self._least, most=self._most)
            return Worth(budget.replicas / peer_steps, budget.bound)

        if not self._size.outer_steps:
            return await asyncio.gather(*map(against, OPTIMIZERS))
        losses = await asyncio.gather(*(self._tuned_loss(each, self._seeds[0], self._first) for each in OPTIMIZERS))
        _, better = min(zip(losses, OPTIMIZERS, strict=True))
        worth = await against(better)
        other = Worth(worth.replicas, "roughly" if worth.bound == "at most" else "at least")
        return [worth if optimizer == better else other for optimizer in OPTIMIZERS]

    async def _tuned_loss(self, optimizer: str, seed: int, budget: float) -> float:
        bits = await self._loss(optimizer, seed, budget, await self._tuning(optimizer, budget))
        self._losses.setdefault((optimizer, budget), {})[seed] = bits
        return bits

    async def _tuning(self, optimizer: str, budget: float) -> Tuning:
        """The search begins at the best hyperparameters of the neighbouring budget."""
        first = Tuning(self._first_rate, self._setting.defaults.training.inner_weight_decay, _FIRST_REPLICAS)
        if budget != self._first:
            first = await self._tuning(optimizer, budget / 2 if budget > self._first else budget * 2)
        axes = [("replicas", "rate"), ("rate",), ("weight_decay",)]  # a larger batch wants a higher rate
        if not self._size.outer_steps:
            first, axes = replace(first, replicas=budget / self._steps), [("rate",)]
        elif self._size == SIZES["long-large"] and budget > _LARGE_TUNED_BUDGET * self._steps:
            axes = [()]
        search = await tune(partial(self._loss, optimizer, self._seeds[0], budget), first, axes)
        self._searches[optimizer, budget] = search
        return search.best

    async def _loss(self, optimizer: str, seed: int, budget: float, tuning: Tuning) -> float:
        # A search may ask for less than a sequence, or for less than a step. It then finds no gain, and ends.
        replicas = max(1 / self._size.batch_size, min(budget, tuning.replicas))
        job = self._setting.baseline(optimizer, replicas, tuning.rate, seed)
        training = replace(job.training, inner_weight_decay=tuning.weight_decay)
        return (await self._pool.result(replace(job, training=training, steps=round(budget / replicas)))).scores[0]

    def _tokens(self, batches: float) -> int:
        return round(batches * self._size.batch_size * self._size.sequence_length)
