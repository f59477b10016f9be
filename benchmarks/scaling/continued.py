"""`tapestry bench scaling --adopt`: continues an open model as a swarm and data-parallel, and compares what they learn.

A higher rate learns more of the new text, and forgets more of the old. So a baseline gets the best rate at which it
forgets no more than the swarm. `continued_task.py` has the model and the texts.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from statistics import mean

from msgspec.structs import replace

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.home import charters
from benchmarks.scaling import continued_report as report
from benchmarks.scaling.continued_task import Losses, Work, adopted_task
from benchmarks.scaling.pool import Job, Pool
from benchmarks.scaling.setting import (
    DEFAULTS,
    LINK_MBIT,
    OPTIMIZERS,
    RELEASE_0_8,
    Setting,
    device_for,
    options,
    pool_on,
)
from benchmarks.scaling.worth import MAX_RATES, Worth, against_the_better, search_worth
from peers.founding.corpora import REPLAY_SHARE
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.device import DeviceChoice
from peers.models.locate import resolve
from swarm.charter.manifest import Charter
from swarm.errors import UsageError
from swarm.text.escaping import shell_word

PEERS, SEEDS, LANGUAGE = (1, 8), (1,), "id"
"""By default. The recipe was chosen on German fortunes with seed 0, so it is judged on others."""
WORKS = {
    "short": Work(vocabulary=1024, batch_size=2, sequence_length=64, steps=256, held_out_windows=96),
    "large": Work(vocabulary=4096, batch_size=4, sequence_length=128, steps=640, held_out_windows=128),
    "full": Work(vocabulary=None, batch_size=4, sequence_length=512, steps=640, held_out_windows=64),
}


def run(
    model: str,
    peers: Sequence[int],
    seeds: Sequence[int],
    languages: Sequence[str],
    *,
    size: str,
    on: DeviceChoice | None,
    say: ProgressLog,
) -> report.Document:
    """Measures these numbers of peers. An empty sequence stands for the default.

    Raises:
        TapestryError: the device, the model or the text cannot be had, or a training's process has died.
    """
    if len(set(languages)) > 1:
        raise UsageError("--adopt learns one new language: give --language one time")
    peers, seeds = sorted(set(peers or PEERS)), list(dict.fromkeys(seeds or SEEDS))
    language, work, machine, device = next(iter(languages), LANGUAGE), WORKS[size], fingerprint(), device_for(size, on)
    located = resolve(model)
    task, corpus = adopted_task(located.folder, language, work, device.kind, say)
    trained = task.model()
    original, vocabulary = task.score(trained), len(trained.get_input_embeddings().weight)
    shape = sum(each.numel() for each in trained.parameters()), work.batch_size, work.sequence_length
    del trained
    setting = Setting.scaled_down(task, corpus, adopted_charter, shape, work.steps)
    with pool_on(device, say) as pool:
        measurement = Measurement(setting, pool, seeds, original)
        results = asyncio.run(measurement.results(peers))
    chosen = options(
        None if size == "short" else size,
        on,
        language=([language], (LANGUAGE,)),
        peers=(peers, PEERS),
        seed=(seeds, SEEDS),
    )
    return report.Document(
        **setting.described(device, pool, seeds, [f"--adopt {shell_word(model)}", *chosen]),
        machine=machine,
        model=located.origin or located.folder.name,
        vocabulary=vocabulary,
        language=language,
        replay_share=REPLAY_SHARE,
        original=report.Losses(*original),
        results=results,
        baselines=measurement.baselines(),
    )


def adopted_charter(parameters: int) -> Charter:
    """The charter of `tapestry found --open --adopt` for home links."""
    draft = charters.draft(parameters)
    adopted = replace(draft.model, checkpoint_digest=draft.model.state_digest)
    return with_home_link_settings(replace(draft, model=adopted), RunOptions(link_mbit=LINK_MBIT))


async def best_within(old: float, losses_at: Callable[[float], Awaitable[Losses]], first: float) -> float:
    """The least loss on the new text among the rates whose loss on the old text is at most `old`; else infinity.

    The rate is halved or doubled until neighbours enclose that limit, and the loss is interpolated between them.
    Below the limit the search goes on until the best rate has a worse one on both sides.
    """
    tried = {first: await losses_at(first)}
    while True:
        rates = sorted(tried)
        # Losses with their rates. An interpolated one has neighbours on both sides, and needs no rate.
        found = [(tried[rate].new, rate) for rate in rates if tried[rate].old <= old]
        for low, high in ((tried[rate], tried[2 * rate]) for rate in rates[:-1]):
            if low.old <= old < high.old < math.inf:
                found.append((low.new + (high.new - low.new) * (old - low.old) / (high.old - low.old), math.nan))
        new, at = min(found, default=(math.inf, rates[0]))
        if at not in (rates[0], rates[-1]) or len(tried) == MAX_RATES:
            return new
        rate = 2 * at if found and at == rates[-1] else at / 2
        tried[rate] = await losses_at(rate)


class Measurement:
    """Asks the pool for the trainings that some swarms need, each with all seeds."""

    def __init__(self, setting: Setting, pool: Pool, seeds: Sequence[int], original: Losses) -> None:
        self._setting, self._pool, self._seeds, self._original = setting, pool, seeds, original
        self._baselines: dict[tuple[str, float, float], list[Losses]] = {}

    async def results(self, peers: Sequence[int]) -> tuple[report.Result, ...]:
        named = ((DEFAULTS, self._setting.defaults), (RELEASE_0_8, self._setting.release_0_8))
        return tuple(await asyncio.gather(*(self._of_swarm(*row, count) for row in named for count in peers)))

    async def _of_swarm(self, name: str, charter: Charter, peers: int) -> report.Result:
        seeds = await self._losses(partial(self._setting.job, charter, self._setting.swarm(peers)))
        training, losses = charter.training, _mean(seeds)
        result = _result(name, peers, training.recipe.optimizer, training.inner_lr, seeds)
        if name != DEFAULTS or peers == 1 or losses.new >= self._original.new:
            return result
        adamw, muon = await asyncio.gather(*(self._worth(losses, peers, optimizer) for optimizer in OPTIMIZERS))
        return replace(result, worth=against_the_better([adamw, muon]), worth_against_adamw=adamw)

    def baselines(self) -> tuple[report.Result, ...]:
        """Those that the swarms have needed."""
        return tuple(
            _result("data-parallel", round(replicas), optimizer, rate, seeds)
            for (optimizer, replicas, rate), seeds in sorted(self._baselines.items())
        )

    async def _worth(self, swarm: Losses, peers: int, optimizer: str) -> Worth:
        async def loss_of(replicas: float) -> float:
            usual = self._setting.defaults.training.inner_lr
            found = await best_within(swarm.old, partial(self._baseline, optimizer, replicas), usual)
            return min(found, self._original.new)  # a rate of zero forgets nothing

        first = 2.0 ** math.ceil(math.log2(peers))
        return await search_worth(swarm.new, loss_of, first=first, least=1, most=first)

    async def _baseline(self, optimizer: str, replicas: float, rate: float) -> Losses:
        seeds = await self._losses(partial(self._setting.baseline, optimizer, replicas, rate))
        self._baselines[optimizer, replicas, rate] = seeds
        return _mean(seeds)

    async def _losses(self, job_of: Callable[[int], Job]) -> list[Losses]:
        trained = await asyncio.gather(*(self._pool.result(job_of(seed)) for seed in self._seeds))
        return [Losses(*one.scores) for one in trained]


def _mean(seeds: Sequence[Losses]) -> Losses:
    return Losses(*map(mean, zip(*seeds, strict=True)))


def _result(name: str, peers: int, optimizer: str, rate: float, seeds: Sequence[Losses]) -> report.Result:
    losses = tuple(report.Losses(*one) for one in seeds)
    return report.Result(name=name, peers=peers, optimizer=optimizer, rate=rate, seeds=losses)
