"""`tapestry bench scaling` trains swarms, and finds how much data-parallel training reaches the same held-out loss.

A swarm's *worth* is the number of tokens that such a *baseline* needs, divided by the tokens of one peer. This module
is the entry point of the package, whose other modules are:

setting.py    defines the model, the text and the charter that all trainings share
swarms.py     lists the swarms to measure, each of which is a *row* of the report
baselines.py  tunes the baselines, with the searches of `worth.py`
jobs.py       describes one training, which `training.py` runs
pool.py       runs many trainings in parallel, and caches their results
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from statistics import mean

from msgspec.structs import replace

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.scaling.baselines import Baselines, first_rate
from benchmarks.scaling.jobs import SIZES, ByteTask, Size
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.report import Document, Result, SeedResult, bars
from benchmarks.scaling.setting import Setting, device_for, pool_on, reproducing_options
from benchmarks.scaling.swarms import DEFAULTS, RELEASE_0_8, RELEASE_0_9, Row, long_rows, short_rows
from benchmarks.scaling.worth import Search, Tuning, Worth, against_better_optimizer, tune
from peers.machine.device import DeviceChoice

# The defaults. The hyperparameters were chosen on German with seed 0, so they are judged on other text and seeds.
PEERS = (1, 2, 8, 32)
SEEDS = (1,)
LANGUAGES = ("fr", "id")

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

    rows = _select_rows(setting, size, peers, is_rough=is_rough)
    with pool_on(device, notify) as pool:
        baselines = Baselines(setting, SIZES[size], pool, peers, tuning_seed=seeds[0])
        measurements = [_RowMeasurement(row, setting, SIZES[size], pool, baselines) for row in rows]
        results = asyncio.run(_measure_all(measurements, seeds))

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
        baselines=baselines.results(),
        bars=bars(results, is_long=SIZES[size].is_long),
        trainings=len(pool.trained) + len(pool.cached),
        cached_trainings=len(pool.cached),
    )


def _select_rows(setting: Setting, size: str, peers: Sequence[int], *, is_rough: bool) -> list[Row]:
    rows: list[Row] = []
    for count in peers:
        if SIZES[size].is_long:
            rows += long_rows(setting, SIZES[size], count, is_rough=is_rough)
        else:
            rows += short_rows(setting, count)
    if size.endswith("large"):  # a processor can afford only the main rows at this size
        return [row for row in rows if row.name in (DEFAULTS, RELEASE_0_9, RELEASE_0_8)]
    return rows


class _RowMeasurement:
    """Trains the swarm of one row with every seed, and finds its worth."""

    def __init__(self, row: Row, setting: Setting, size: Size, pool: Pool, baselines: Baselines) -> None:
        self._row = row
        self._setting = setting
        self._size = size
        self._pool = pool
        self._baselines = baselines
        rounds = row.swarm.rounds
        self._scored_rounds = tuple(sorted({round(share * rounds) for share in _CURVE_SHARES} - {0, rounds}))
        """The rounds before the last one after which the model is scored."""

    async def result(self, seeds: Sequence[int]) -> Result:
        swarm = self._row.swarm
        training = self._row.charter.training
        rate = training.inner_lr
        tried = ()
        if self._row.searches_rate:
            search = await self._search_rate(seeds[0])
            rate = search.best.rate
            tried = search.tried

        seed_results = await asyncio.gather(*(self._measure_seed(seed, rate) for seed in seeds))
        worth = Worth.mean([result.worth for result in seed_results])
        worth_against_adamw = Worth.mean([result.adamw for result in seed_results])
        return Result(
            name=self._row.name,
            peers=len(swarm.speeds),
            bits_per_byte=mean(result.bits_per_byte for result in seed_results),
            worth=worth.replicas,
            worth_bound=worth.bound,
            worth_against_adamw=worth_against_adamw.replicas,
            adamw_bound=worth_against_adamw.bound,
            total_speed=swarm.total_speed,
            inner_steps=training.inner_steps,
            outer_steps=swarm.rounds // training.fragments,
            tokens=tuple(self._tokens_after(rounds) for rounds in (*self._scored_rounds, swarm.rounds)),
            optimizer=training.recipe.optimizer,
            rate=rate,
            tried=tried,
            seeds=tuple(seed_results),
        )

    async def _search_rate(self, seed: int) -> Search:
        async def final_loss(tuning: Tuning) -> float:
            losses = await self._loss_curve(seed, tuning.rate)
            return losses[-1]

        weight_decay = self._row.charter.training.inner_weight_decay
        start = Tuning(rate=first_rate(self._size), weight_decay=weight_decay, replicas=1)
        return await tune(final_loss, start, axes=[{"rate": 2}])

    async def _measure_seed(self, seed: int, rate: float) -> SeedResult:
        losses = await self._loss_curve(seed, rate)
        peer_steps = self._row.swarm.rounds * self._row.charter.training.round_steps
        adamw, muon = await self._baselines.worths(losses[-1], peer_steps, seed)
        worth = against_better_optimizer([adamw, muon])
        return SeedResult(seed=seed, bits_per_byte=losses[-1], worth=worth, adamw=adamw, muon=muon, curve=losses)

    async def _loss_curve(self, seed: int, rate: float) -> tuple[float, ...]:
        """Train the swarm, and return its held-out loss after each scored round and at the end."""
        charter = self._row.charter
        charter = replace(charter, training=replace(charter.training, inner_lr=rate))
        job = replace(self._setting.job(charter, self._row.swarm, seed), scored_rounds=self._scored_rounds)
        trained = await self._pool.result(job)
        return trained.scores

    def _tokens_after(self, rounds: int) -> int:
        """Return the tokens that all peers together train on in the first `rounds` rounds."""
        mean_speed = replace(self._row.swarm, rounds=rounds).total_speed
        return self._size.tokens_in(mean_speed * rounds * self._row.charter.training.round_steps)


async def _measure_all(measurements: Sequence[_RowMeasurement], seeds: Sequence[int]) -> tuple[Result, ...]:
    return tuple(await asyncio.gather(*(measurement.result(seeds) for measurement in measurements)))
