"""Chooses all that a build is scored on: held-out text and tasks by the policy, and canaries of all stages."""

from collections.abc import Sequence
from pathlib import Path

from peers.privacy.extraction import Canary, read_canaries
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build.jobs import GateTask, Scoring
from peers.tools.build.limits import missing
from peers.tools.build.record import BuildRecord, TaskLimits
from peers.tools.build.sandboxed import BuildError
from peers.tools.build.sources import Ground, held_out_files, not_held_out, own_languages
from peers.tools.eval_tasks.task_files import require_harness, tasks_at
from peers.tools.lineage.base import longest_of
from swarm.errors import DataError, PolicyError, StateError, UnlabelledDataError
from swarm.sovereignty.labels import Label

CANARIES_NAME = "canaries.json"
"""In a stage's folder; `tapestry audit extraction` reads it."""
_WINDOW = 256


def scoring_of(
    build: Path, record: BuildRecord, ground: Ground, tasks: Sequence[TaskLimits], names: Sequence[str] = ()
) -> Scoring:
    """The text, canaries and tasks for scoring a build, before a stage is trained on the data sets in `names`.

    Raises:
        BuildError: the policy lacks text that the gate needs.
        StateError: the canaries of a stage are missing.
        PolicyError: the policy does not allow a task's data.
        UsageError, DataError: a task cannot run in the gate.
    """
    allowed = tuple(_allowed(task, record, ground, names) for task in tasks)
    held_out = held_out_files(ground, names, record, {path for task in allowed for path in _data_of(task)})
    own = own_languages(ground, names, record)
    before = {score.language for stage in record.accepted for score in stage.evaluation.languages}
    if lacking := missing(own, held_out, before):
        raise BuildError("; ".join(lacking))
    longest = longest_of(build / BASE_FOLDER)
    return Scoring(
        held_out=held_out,
        own=own,
        window=_WINDOW if longest is None else min(longest, _WINDOW),
        canaries=tuple(canary for stage in record.accepted for canary in _canaries(build / stage.folder)),
        alternatives=max((stage.canaries.alternatives for stage in record.accepted), default=1),
        tasks=allowed,
    )


def readable(scoring: Scoring) -> list[Path]:
    """The files a worker needs for scoring."""
    of_tasks = (path for task in scoring.tasks for path in (*map(Path, task.described_in), *_data_of(task)))
    return [*(Path(file.path) for files in scoring.held_out.values() for file in files), *of_tasks]


def _allowed(limits: TaskLimits, record: BuildRecord, ground: Ground, names: Sequence[str]) -> GateTask:
    require_harness()
    task = tasks_at(Path(limits.task))[0]
    if task.has_code:
        raise DataError(f"{task.path} names Python functions, and the gate runs no code of a task: use templates")
    if not task.splits:
        raise DataError(f"{task.path} takes its data from the hub, and the gate has no network: give it `data_files`")
    labelled = {file.path.resolve(): file.dataset for file in ground.labelled}
    for path in task.files:
        if path not in labelled:
            remedy = f"put it into {ground.folder}, in a data set for evaluation"
            raise UnlabelledDataError(f"{path}, the data of the task {task.name}, has no label: {remedy}")
        if broken := not_held_out(labelled[path], ground, names, record):
            raise PolicyError(f"the gate cannot use the task {task.name}: {broken[1]}", broken[0])
    return GateTask(
        limits=limits,
        name=task.name,
        described_in=tuple(map(str, task.described_in)),
        splits={split: tuple(map(str, paths)) for split, paths in task.splits.items()},
        encoding=labelled[task.files[0]].encoding,
        is_open=all(labelled[path].label is Label.OPEN for path in task.files),
    )


def _data_of(task: GateTask) -> list[Path]:
    return [Path(path) for paths in task.splits.values() for path in paths]


def _canaries(folder: Path) -> tuple[Canary, ...]:
    path = folder / CANARIES_NAME
    if not path.is_file():
        raise StateError(f"{path} is missing: without it nobody can tell what the stage has memorised")
    return read_canaries(path)
