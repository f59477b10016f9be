"""`tapestry bench scaling`: trains swarms, and finds the data-parallel replicas that reach the same held-out loss.

A swarm's worth is the number of those replicas, with the better of AdamW and Muon at its best rate, in as many steps.
Baselines are trained as the rows need them. The first seed searches for each best rate, and other seeds take that rate.

    jobs.py, training.py        one training           pool.py     many at once, and their cache
    setting.py, rows.py         what is trained        worth.py    the searches
"""

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import mean

from benchmarks.harness import Say, commit, fingerprint
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.report import Baseline, Document, OfSeed, Result, bars
from benchmarks.scaling.rows import DEFAULTS, RELEASE, Row, rows_of
from benchmarks.scaling.setting import Setting, cache_folder, with_rate
from benchmarks.scaling.sizes import SIZES
from benchmarks.scaling.worth import Tried, Worth, against_the_better, best, is_bracketed, search_rate, search_worth
from peers.machine.device import Choice, probe
from swarm.errors import UsageError

PEERS, SEEDS, LANGUAGES = (1, 2, 8, 32), (1,), ("fr", "id")
"""By default. The recipe was chosen on German with seed 0, so it is judged on others."""
OPTIMIZERS = ("adamw", "muon")
_MOST_REPLICAS = 64
_FROM_PEERS = 4
"""Baselines begin at this fraction of the fewest peers, and end at this multiple of the most."""


def run(
    peers: Sequence[int], seeds: Sequence[int], languages: Sequence[str], *, size: str, on: Choice | None, say: Say
) -> Document:
    """Measures the rows of these numbers of peers. An empty sequence stands for the default.

    Args:
        on: by default an accelerator for the size "full", and else the processor.

    Raises:
        TapestryError: the device or the text cannot be had, or a training's process has died.
    """
    peers, seeds, languages = (
        sorted(set(peers or PEERS)),
        list(dict.fromkeys(seeds or SEEDS)),
        sorted(set(languages or LANGUAGES)),
    )
    machine, device = fingerprint(), probe(on or ("auto" if size == "full" else "cpu"))
    if size == "full" and device.kind == "cpu" and on != "cpu":
        raise UsageError("--full is for GPUs, and torch sees none: take --size large, or wait days with --device cpu")
    setting = Setting.of(SIZES[size], languages, say, device.kind)
    rows = [row for count in peers for row in rows_of(setting, count)]
    if size == "large":  # a check that a processor can afford
        rows = [row for row in rows if row.name in (DEFAULTS, RELEASE)]
    say(f"finished trainings are kept in {cache_folder()}, so an interrupted run goes on where it was")
    with Pool(say, cache_folder(), None if device.kind == "cpu" else 1) as pool:
        measurement = Measurement(setting, pool, peers, seeds)
        results = asyncio.run(measurement.results(rows))
    options = [f"--size {size}"] * (size == "large") + ["--full"] * (size == "full") + [f"--device {on}"] * bool(on)
    for name, given, usual in (("peers", peers, PEERS), ("seed", seeds, SEEDS), ("language", languages, LANGUAGES)):
        options += [f"--{name} {one}" for one in given if tuple(given) != usual]
    charter = setting.defaults
    return Document(
        commit=commit(),
        machine=machine,
        command=" ".join(["tapestry bench scaling", *options]),
        device=device.name,
        corpus=setting.corpus,
        languages=tuple(languages),
        text_bytes=sum(Path(path).stat().st_size for path in setting.task.train),
        seeds=tuple(seeds),
        size=setting.task.size,
        parameters=charter.model.parameters,
        rounds=setting.rounds,
        delay_steps=setting.delay_steps,
        training=charter.training,
        outer=charter.outer,
        reduce=charter.reduce,
        weights=charter.weights,
        results=results,
        baselines=measurement.baselines(),
        bars=bars(results),
        cpu_s=sum(one.cpu_s for one in pool.trained + pool.cached),
        trainings=len(pool.trained) + len(pool.cached),
        cached_trainings=len(pool.cached),
    )


class Measurement:
    """Asks the pool for the trainings that some rows need."""

    def __init__(self, setting: Setting, pool: Pool, peers: Sequence[int], seeds: Sequence[int]) -> None:
        self._setting, self._pool, self._seeds = setting, pool, seeds
        self._first = 2.0 ** max(0, math.floor(math.log2(min(peers) / _FROM_PEERS)))
        self._least = 1 / setting.task.size.batch_size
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
            return (await self._pool.result(self._setting.job(with_rate(row.charter, rate), row.swarm, seed))).scores[0]

        async def of_seed(seed: int, rate: float) -> OfSeed:
            bits = await loss(seed, rate)
            adamw, muon = await asyncio.gather(*(self._worth(bits, optimizer, seed) for optimizer in OPTIMIZERS))
            return OfSeed(seed, bits, worth=against_the_better([adamw, muon]), adamw=adamw, muon=muon)

        rate, tried = row.charter.training.inner_lr, ()
        if row.searches_rate:
            tried = await search_rate(partial(loss, self._seeds[0]), self._setting.first_rate)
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
        first = self._setting.first_rate
        if replicas != self._first:
            first = await self._best_rate(optimizer, replicas / 2 if replicas > self._first else replicas * 2)
        tried = await search_rate(partial(self._baseline, optimizer, replicas, self._seeds[0]), first)
        self._tried[optimizer, replicas] = tried
        return best(tried).rate

    async def _baseline(self, optimizer: str, replicas: float, seed: int, rate: float) -> float:
        return (await self._pool.result(self._setting.baseline(optimizer, replicas, rate, seed))).scores[0]
