"""Compares `found`'s outer steps with others, on a text and a seed that `tapestry bench scaling` does not judge."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import asdict, replace

from benchmarks.harness import print_progress
from benchmarks.scaling.continued import WORKLOADS, adopted_charter
from benchmarks.scaling.continued_task import AdoptedTask, adopted_task
from benchmarks.scaling.jobs import SIZES, SwarmJob
from benchmarks.scaling.setting import Setting, Shape
from benchmarks.scaling.swarms import MANY_PEERS, NIGHTS, long_rows
from peers.founding.pacing import ADAPTER_OUTER, LONG_RUN_OUTER, PRETRAINED_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER
from peers.models.locate import resolve
from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.options import Lora
from peers.models.model import vector_parameters
from swarm.charter.manifest import Mean, Nesterov, Reduce
from swarm.charter.model import Adapter

MODEL = "EleutherAI/pythia-14m"
LANGUAGE = "de"
SEED = 0
LORA = Lora(16)
_OPEN_STEPS = 640
"""With eight between syncs, the run is long enough for all the momentum that its peers allow."""

Trials = Iterator[tuple[str, SwarmJob]]


class AdapterTask(AdoptedTask, frozen=True, kw_only=True):
    def model(self) -> Any:
        model = super().model()
        add_adapter(model, Adapter(rank=LORA.rank, alpha=LORA.alpha, targets=targets_in(model)), self.seed)
        return model


def scratch() -> Trials:
    """Yield the trials for a model that is trained from scratch."""
    size = SIZES["long"]
    setting = Setting.for_new_model(size, [LANGUAGE], print_progress)
    jobs = {steps: setting.job(*setting.with_sync_interval(8, size.steps // 8, steps), SEED) for steps in (8, 16)}
    yield from (("adaptive", job) for job in jobs.values())
    yield "adaptive, momentum in float32", _with_outer(jobs[8], replace(FROM_SCRATCH_OUTER, state_dtype="float32"))
    nights = (row for row in long_rows(setting, size, MANY_PEERS, is_rough=True) if row.name.startswith(NIGHTS))
    yield from ((row.name, setting.job(row.charter, row.swarm, SEED)) for row in nights)
    members = _members_job(setting, size.steps // 3, 20)
    yield "adaptive, trainers wait", members
    yield "momentum 0.7, trainers wait", _with_outer(members, LONG_RUN_OUTER)


def adopted() -> Trials:
    """Yield the trials for an open model whose weights are all trained."""
    setting = _open_setting(AdoptedTask)
    job = setting.job(*setting.with_sync_interval(4, _OPEN_STEPS, 8), SEED)
    yield from (("plain mean", _with_outer(job, PRETRAINED_OUTER, inner_lr=rate)) for rate in (3e-5, 6e-5))
    yield from (("adaptive", _with_outer(job, FROM_SCRATCH_OUTER, inner_lr=rate)) for rate in (5e-6, 1e-5, 3e-5))


def adapter() -> Trials:
    """Yield the trials for an adapter on an open model."""
    job = _members_job(_open_setting(AdapterTask), _OPEN_STEPS, 8)
    yield from (("rate 1.4", _with_outer(job, ADAPTER_OUTER, inner_lr=rate)) for rate in (5e-4, 1e-3))
    yield from (("adaptive", _with_outer(job, FROM_SCRATCH_OUTER, inner_lr=rate)) for rate in (1e-4, 2.5e-4, 1e-3))


def _open_setting(kind: type[AdoptedTask]) -> Setting:
    work = WORKLOADS["short"]
    whole, corpus = adopted_task(resolve(MODEL).folder, LANGUAGE, work, "cpu", print_progress)
    task = kind(**asdict(whole))
    parameters = sum(parameter.numel() for parameter in vector_parameters(task.model()).values())
    return Setting.scaled_down(
        task, corpus, adopted_charter, Shape(parameters, work.batch_size, work.sequence_length), _OPEN_STEPS
    )


def _members_job(setting: Setting, steps: int, inner_steps: int) -> SwarmJob:
    """Three members with the rounds of `found --secure`. Updates in int8 stand in for the finer masked ones."""
    training = replace(setting.defaults.training, inner_steps=inner_steps, fragments=1, waits=True)
    charter = replace(setting.defaults, training=training, aggregation=Mean(), reduce=Reduce(codec="int8"))
    return setting.job(charter, replace(setting.swarm(3), rounds=steps // inner_steps, delay_steps=0), SEED)


def _with_outer(job: SwarmJob, outer: Nesterov, **training: float) -> SwarmJob:
    return replace(job, charter=replace(job.charter, outer=outer, training=replace(job.charter.training, **training)))
