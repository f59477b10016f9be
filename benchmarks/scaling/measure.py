"""`tapestry bench scaling`: trains swarms, and finds the data-parallel replicas that reach the same held-out loss.

A swarm's worth is the number of those replicas, with the better of AdamW and Muon at its best rate, in as many steps.
Baselines are trained as the rows need them. The first seed searches for each best rate, and other seeds take that rate.

    jobs.py, training.py        one training           pool.py     many at once, and their cache
    setting.py                  what is trained        worth.py    the searches
"""

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import mean

from msgspec.structs import replace

from benchmarks.harness import Say, fingerprint
from benchmarks.scaling.jobs import SIZES, ByteTask, Size
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.report import Baseline, Document, OfSeed, Result, bars
from benchmarks.scaling.setting import (
    DEFAULTS,
    OPTIMIZERS,
    RELEASE,
    Row,
    Setting,
    device_for,
    options,
    pool_on,
    rows_of,
)
from benchmarks.scaling.worth import Tried, Worth, against_the_better, best, is_bracketed, search_rate, search_worth
from peers.machine.device import Choice

PEERS, SEEDS, LANGUAGES = (1, 2, 8, 32), (1,), ("fr", "id")
"""By default. The recipe was chosen on German with seed 0, so it is judged on others."""
_FIRST_RATE, _FIRST_WIDTH = 8e-3, 48
_MOST_REPLICAS = 64
_FROM_PEERS = 4
"""Baselines begin at this fraction of the fewest peers, and end at this multiple of the most."""


def run(
    peers: Sequence[int], seeds: Sequence[int], languages: Sequence[str], *, size: str, on: Choice | None, say: Say
) -> Document:
    """Measures the rows of these numbers of peers. An empty sequence stands for the default.

    Raises:
        TapestryError: the device or the text cannot be had, or a training's process has died.
    """
    peers, seeds = sorted(set(peers or PEERS)), list(dict.fromkeys(seeds or SEEDS))
    languages, machine, device = sorted(set(languages or LANGUAGES)), fingerprint(), device_for(size, on)
    setting = Setting.of(SIZES[size], languages, say, device.kind)
    rows = [row for count in peers for row in rows_of(setting, count)]
    if size == "large":  # a check that a processor can afford
        rows = [row for row in rows if row.name in (DEFAULTS, RELEASE)]
    with pool_on(device, say) as pool:
        measurement = Measurement(setting, SIZES[size], pool, peers, seeds)
        results = asyncio.run(measurement.results(rows))
    words = options(size, on, peers=(peers, PEERS), seed=(seeds, SEEDS), language=(languages, LANGUAGES))
    assert isinstance(setting.task, ByteTask)
    return Document(
        **setting.described(device, pool, seeds, words),
        machine=machine,
        languages=tuple(languages),
        text_bytes=sum(Path(path).stat().st_size for path in setting.task.train),
        size=SIZES[size],
        weights=setting.defaults.weights,
        results=results,
        baselines=measurement.baselines(),
        bars=bars(results),
        trainings=len(pool.trained) + len(pool.cached),
        cached_trainings=len(pool.cached),
    )


class Measurement:
    """Asks the pool for the trainings that some rows need."""

    def __init__(self, setting: Setting, size: Size, pool: Pool, peers: Sequence[int], seeds: Sequence[int]) -> None:
        self._setting, self._pool, self._seeds = setting, pool, seeds
        self._first = 2.0 ** max(0, math.floor(math.log2(min(peers) / _FROM_PEERS)))
        self._least = 1 / size.batch_size
        # Where the search for a best rate begins. Wider models need lower rates.
        self._first_rate = _FIRST_RATE / 2.0 ** round(math.log2(size.hidden_size / _FIRST_WIDTH))
        self._most = min(_MOST_REPLICAS, _FROM_PEERS * max(peers))
        self._tried: dict[tuple[str, float], tuple[Tried, ...]] = {}
        self._losses: dict[tuple[str, float], dict[int, float]] = {}

    async def results(self, rows: Sequence[Row]) -> tuple[Result, ...]:
        return tuple(await asyncio.gather(*map(self._result, rows)))

    def baselines(self) -> tuple[Baseline, ...]:
        """Those that the results have needed."""
        return tuple(
            Baseline(
                optimizer=optimizer,
                replicas=replicas,
                rate=best(tried).rate,
                is_bracketed=is_bracketed(tried),
                tried=tried,
                bits_per_byte=dict(sorted(self._losses[optimizer, replicas].items())),
            )
            for (optimizer, replicas), tried in sorted(self._tried.items(), key=lambda each: each[0])
        )

    async def _result(self, row: Row) -> Result:
        async def loss(seed: int, rate: float) -> float:
            charter = replace(row.charter, training=replace(row.charter.training, inner_lr=rate))
            return (await self._pool.result(self._setting.job(charter, row.swarm, seed))).scores[0]

        async def of_seed(seed: int, rate: float) -> OfSeed:
            bits = await loss(seed, rate)
            adamw, muon = await asyncio.gather(*(self._worth(bits, optimizer, seed) for optimizer in OPTIMIZERS))
            return OfSeed(seed, bits, worth=against_the_better([adamw, muon]), adamw=adamw, muon=muon)

        rate, tried = row.charter.training.inner_lr, ()
        if row.searches_rate:
            tried = await search_rate(partial(loss, self._seeds[0]), self._first_rate)
            rate = best(tried).rate
        seeds = await asyncio.gather(*(of_seed(seed, rate) for seed in self._seeds))
        worth, adamw = Worth.mean([one.worth for one in seeds]), Worth.mean([one.adamw for one in seeds])
        return Result(
            name=row.name,
            peers=len(row.swarm.speeds),
            bits_per_byte=mean(one.bits_per_byte for one in seeds),
            worth=worth.replicas,
            worth_bound=worth.bound,
            worth_against_adamw=adamw.replicas,
            adamw_bound=adamw.bound,
            total_speed=row.swarm.total_speed,
            optimizer=row.charter.training.recipe.optimizer,
            rate=rate,
            tried=tried,
            seeds=tuple(seeds),
        )

    async def _worth(self, bits_per_byte: float, optimizer: str, seed: int) -> Worth:
        async def loss_of(replicas: float) -> float:
            bits = await self._baseline(optimizer, replicas, seed, await self._best_rate(optimizer, replicas))
            self._losses.setdefault((optimizer, replicas), {})[seed] = bits
            return bits

        return await search_worth(bits_per_byte, loss_of, first=self._first, least=self._least, most=self._most)

    async def _best_rate(self, optimizer: str, replicas: float) -> float:
        """The search begins at the best rate of the neighbouring number of replicas."""
        first = self._first_rate
        if replicas != self._first:
            first = await self._best_rate(optimizer, replicas / 2 if replicas > self._first else replicas * 2)
        tried = await search_rate(partial(self._baseline, optimizer, replicas, self._seeds[0]), first)
        self._tried[optimizer, replicas] = tried
        return best(tried).rate

    async def _baseline(self, optimizer: str, replicas: float, seed: int, rate: float) -> float:
        return (await self._pool.result(self._setting.baseline(optimizer, replicas, rate, seed))).scores[0]
