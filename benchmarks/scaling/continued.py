"""`tapestry bench scaling --adopt`: compares a swarm with data-parallel training at continuing an open model.

A higher learning rate learns more of the new text, but also forgets more of the old. To be fair, each data-parallel
baseline therefore gets the best rate at which it forgets no more than the swarm does. The swarm's worth is the number
of replicas with which such a baseline learns as much as the swarm. `continued_task.py` has the model and the texts.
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
from benchmarks.scaling.continued_task import Losses, Workload, adopted_task
from benchmarks.scaling.pool import Job, Pool
from benchmarks.scaling.setting import LINK_MBIT, OPTIMIZERS, Setting, Shape, device_for, pool_on, reproducing_options
from benchmarks.scaling.swarms import DEFAULTS, RELEASE_0_8
from benchmarks.scaling.worth import MAX_TRIALS, Worth, against_better_optimizer, search_worth
from peers.founding.corpora import REPLAY_SHARE
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.device import DeviceChoice
from peers.models.locate import resolve
from swarm.charter.manifest import Charter
from swarm.errors import UsageError
from swarm.text.escaping import shell_word

# The default hyperparameters were tuned on German fortunes with seed 0, so they are judged on other text and seeds.
PEERS = (1, 8)
SEEDS = (1,)
LANGUAGE = "id"
WORKLOADS = {
    "short": Workload(vocabulary=1024, batch_size=2, sequence_length=64, steps=256, held_out_windows=96),
    "large": Workload(vocabulary=4096, batch_size=4, sequence_length=128, steps=640, held_out_windows=128),
    "full": Workload(vocabulary=None, batch_size=4, sequence_length=512, steps=640, held_out_windows=64),
}


def run(
    model: str,
    peers: Sequence[int],
    seeds: Sequence[int],
    languages: Sequence[str],
    *,
    size: str,
    device_choice: DeviceChoice | None,
    notify: ProgressLog,
) -> report.Document:
    """Measure swarms with each of these numbers of peers. Empty `peers`, `seeds` or `languages` select the default.

    Raises:
        TapestryError: The device, the model or the text is not available, or a training process has died.
    """
    if len(set(languages)) > 1:
        raise UsageError("--adopt learns one new language: give --language one time")
    peers = sorted(set(peers or PEERS))
    seeds = list(dict.fromkeys(seeds or SEEDS))
    language = languages[0] if languages else LANGUAGE
    work = WORKLOADS[size]
    machine = fingerprint()
    device = device_for(size, device_choice)

    located = resolve(model)
    task, corpus = adopted_task(located.folder, language, work, device.kind, notify)
    original_model = task.model()
    original = task.score(original_model)
    vocabulary = len(original_model.get_input_embeddings().weight)
    parameters = sum(parameter.numel() for parameter in original_model.parameters())
    del original_model

    shape = Shape(parameters, work.batch_size, work.sequence_length)
    setting = Setting.scaled_down(task, corpus, adopted_charter, shape, work.steps)
    with pool_on(device, notify) as pool:
        measurement = Measurement(setting, pool, seeds, original)
        results = asyncio.run(measurement.results(peers))

    command_options = reproducing_options(
        None if size == "short" else size,
        device_choice,
        language=([language], (LANGUAGE,)),
        peers=(peers, PEERS),
        seed=(seeds, SEEDS),
    )
    return report.Document(
        **setting.report_fields(device, pool, seeds, [f"--adopt {shell_word(model)}", *command_options]),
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
    """Return the charter that `tapestry found --open --adopt` writes for home links."""
    draft = charters.draft(parameters)
    adopted = replace(draft.model, checkpoint_digest=draft.model.state_digest)
    return with_home_link_settings(replace(draft, model=adopted), RunOptions(link_mbit=LINK_MBIT))


async def best_loss_without_forgetting(
    max_old_loss: float, losses_at: Callable[[float], Awaitable[Losses]], first_rate: float
) -> float:
    """Search for the lowest loss on the new text among the learning rates that do not forget too much.

    The search halves or doubles the rate until the best candidate lies between two rates that it has tried, or until it
    has tried `MAX_TRIALS`.

    Args:
        max_old_loss: The highest acceptable loss on the old text.
        losses_at: Trains with a learning rate and returns the losses.
        first_rate: The rate to try first.

    Returns:
        The lowest loss on the new text, or infinity if every rate that was tried forgets too much.
    """
    losses_by_rate = {first_rate: await losses_at(first_rate)}
    while True:
        rates = sorted(losses_by_rate)
        candidates = _acceptable_losses(losses_by_rate, max_old_loss)
        best_loss, best_rate = min(candidates, default=(math.inf, rates[0]))
        is_enclosed = best_rate not in (rates[0], rates[-1])
        if is_enclosed or len(losses_by_rate) == MAX_TRIALS:
            return best_loss

        # Without a candidate every rate forgets too much, so only a lower one can help.
        should_raise = bool(candidates) and best_rate == rates[-1]
        next_rate = 2 * best_rate if should_raise else best_rate / 2
        losses_by_rate[next_rate] = await losses_at(next_rate)


def _acceptable_losses(losses_by_rate: dict[float, Losses], max_old_loss: float) -> list[tuple[float, float]]:
    """Return (loss on the new text, rate) for each rate that keeps the loss on the old text within the limit.

    Where the limit falls between two neighbouring rates, the list also has the loss interpolated at the limit. Its rate
    is NaN, which equals neither end of the tried range and so counts as enclosed.
    """
    rates = sorted(losses_by_rate)
    candidates = [(losses_by_rate[rate].new, rate) for rate in rates if losses_by_rate[rate].old <= max_old_loss]
    for rate in rates[:-1]:
        low = losses_by_rate[rate]
        high = losses_by_rate[2 * rate]
        if low.old <= max_old_loss < high.old < math.inf:
            interpolated = low.new + (high.new - low.new) * (max_old_loss - low.old) / (high.old - low.old)
            candidates.append((interpolated, math.nan))
    return candidates


class Measurement:
    """Measures swarms and the baselines that their worth depends on. The pool runs each training with every seed."""

    def __init__(self, setting: Setting, pool: Pool, seeds: Sequence[int], original: Losses) -> None:
        self._setting = setting
        self._pool = pool
        self._seeds = seeds
        self._original = original
        # Each seed's losses, by optimizer, replicas and learning rate.
        self._baselines: dict[tuple[str, float, float], list[Losses]] = {}

    async def results(self, peers: Sequence[int]) -> tuple[report.Result, ...]:
        """Measure a swarm of each size, with the default hyperparameters and with those of release 0.8."""
        named_charters = ((DEFAULTS, self._setting.defaults), (RELEASE_0_8, self._setting.release_0_8))
        swarms = [self._measure_swarm(name, charter, count) for name, charter in named_charters for count in peers]
        return tuple(await asyncio.gather(*swarms))

    def baselines(self) -> tuple[report.Result, ...]:
        """Return the results of all data-parallel trainings that `results` needed."""
        return tuple(
            _make_result("data-parallel", round(replicas), optimizer, rate, seed_losses)
            for (optimizer, replicas, rate), seed_losses in sorted(self._baselines.items())
        )

    async def _measure_swarm(self, name: str, charter: Charter, peers: int) -> report.Result:
        seed_losses = await self._train_all_seeds(partial(self._setting.job, charter, self._setting.swarm(peers)))
        training = charter.training
        losses = _mean_losses(seed_losses)
        result = _make_result(name, peers, training.recipe.optimizer, training.inner_lr, seed_losses)
        # Only a default swarm of several peers that has learnt something gets a worth.
        if name != DEFAULTS or peers == 1 or losses.new >= self._original.new:
            return result

        adamw, muon = await asyncio.gather(*(self._find_worth(losses, peers, optimizer) for optimizer in OPTIMIZERS))
        return replace(result, worth=against_better_optimizer([adamw, muon]), worth_against_adamw=adamw)

    async def _find_worth(self, swarm: Losses, peers: int, optimizer: str) -> Worth:
        """Find how many replicas with this optimizer learn as much as the swarm, without forgetting more."""

        async def loss_of(replicas: float) -> float:
            default_rate = self._setting.defaults.training.inner_lr
            best_loss = await best_loss_without_forgetting(
                swarm.old, partial(self._train_baseline, optimizer, replicas), default_rate
            )
            return min(best_loss, self._original.new)  # a rate of zero forgets nothing

        max_replicas = 2.0 ** math.ceil(math.log2(peers))
        return await search_worth(
            swarm.new, loss_of, first_replicas=max_replicas, min_replicas=1, max_replicas=max_replicas
        )

    async def _train_baseline(self, optimizer: str, replicas: float, rate: float) -> Losses:
        """Train and remember a data-parallel baseline, and return its mean losses."""
        seed_losses = await self._train_all_seeds(partial(self._setting.baseline, optimizer, replicas, rate))
        self._baselines[optimizer, replicas, rate] = seed_losses
        return _mean_losses(seed_losses)

    async def _train_all_seeds(self, job_for_seed: Callable[[int], Job]) -> list[Losses]:
        trainings = await asyncio.gather(*(self._pool.result(job_for_seed(seed)) for seed in self._seeds))
        return [Losses(*training.scores) for training in trainings]


def _mean_losses(seed_losses: Sequence[Losses]) -> Losses:
    losses_by_text = zip(*seed_losses, strict=True)
    return Losses(*map(mean, losses_by_text))


def _make_result(name: str, peers: int, optimizer: str, rate: float, seed_losses: Sequence[Losses]) -> report.Result:
    seeds = tuple(report.Losses(*losses) for losses in seed_losses)
    return report.Result(name=name, peers=peers, optimizer=optimizer, rate=rate, seeds=seeds)
