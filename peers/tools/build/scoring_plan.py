"""Selects what a build's quality check measures: held-out text, evaluation tasks and canaries.

A build fine-tunes the Shared Base in stages, and is scored after each. *Canaries* are random secrets that the stages
have planted in their data, to test for memorisation. The member's policy must allow all text and tasks for evaluation,
and no stage may train on them (`sources.py`). `names` are always the data sets that the next stage trains on.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

from peers.data.gather import DataFile
from peers.data.questions import holds_questions
from peers.privacy.extraction import Canary, read_canaries
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build.folder import BuildError
from peers.tools.build.held_out_part import find_held_out_part
from peers.tools.build.jobs import CheckTask, Scoring
from peers.tools.build.manifest import BuildManifest
from peers.tools.build.quality_check import missing_held_out
from peers.tools.build.settings import TaskLimits
from peers.tools.build.sources import LabelledFolder, scoring_violation
from peers.tools.eval_tasks.task_files import require_harness, tasks_at
from peers.tools.lineage.base import read_context_length
from swarm.errors import DataError, PolicyError, StateError, UnlabelledDataError
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import datasets_with_key

CANARIES_NAME = "canaries.json"
"""The file with a stage's canaries, in the stage's folder. `tapestry audit extraction` can read it."""
_MAX_WINDOW_TOKENS = 256


def held_out_files(
    data: LabelledFolder, names: Sequence[str], manifest: BuildManifest, task_paths: Collection[Path] = ()
) -> dict[str, tuple[DataFile, ...]]:
    """Return the text to score the build on, by language: evaluation data on which no stage trains.

    Data sets that may not be read here are left out, so the quality check will find their languages missing.

    Args:
        names: the data sets that the next stage trains on.
        task_paths: files that contain the questions of tasks, and are left out too, as are all exams.
    """
    by_language: dict[str, list[DataFile]] = {}
    for file in data.labelled:
        is_allowed = scoring_violation(file.dataset, data, names, manifest) is None
        if is_allowed and file.path.resolve() not in task_paths and not holds_questions(DataFile.of(file)):
            by_language.setdefault(file.dataset.language, []).append(DataFile.of(file))
    return {language: tuple(files) for language, files in sorted(by_language.items())}


def own_languages(data: LabelledFolder, names: Sequence[str], manifest: BuildManifest) -> frozenset[str]:
    """Return the languages that some stage trains on, including those of the data sets in `names`."""
    languages = {file.dataset.language for file in data.labelled if file.dataset.name in names}
    for stage in manifest.accepted_stages:
        languages.update(score.language for score in stage.evaluation.languages if score.is_own)
    return frozenset(languages)


def requires_held_out(data: LabelledFolder, names: Sequence[str], manifest: BuildManifest) -> bool:
    """Return whether the policy requires held-out text for any data set in `names`, or of an earlier stage."""
    trained = _trained_datasets(names, manifest)
    exempt = {dataset.name for dataset in data.policy.datasets if not dataset.require_held_out}
    return not trained or not trained <= exempt


def explicitly_requires_held_out(data: LabelledFolder, names: Sequence[str], manifest: BuildManifest) -> bool:
    """Return whether the policy's author has written `require_held_out = true` for any of these data sets.

    The default alone does not bind an automatic build, which holds text out by itself. Nor does it bind the scoring of
    a finished model, which needs the languages of its stages' scores in any case.
    """
    stated = datasets_with_key(Path(data.policy.origin), "require_held_out")
    required = {dataset.name for dataset in data.policy.datasets if dataset.require_held_out}
    return bool(stated & required & _trained_datasets(names, manifest))


def _trained_datasets(names: Sequence[str], manifest: BuildManifest) -> set[str]:
    return {*names, *(dataset.name for stage in manifest.accepted_stages for dataset in stage.data)}


def plan_scoring(
    build: Path,
    manifest: BuildManifest,
    data: LabelledFolder,
    tasks: Sequence[TaskLimits],
    names: Sequence[str] = (),
    *,
    is_held_out_required: bool,
) -> Scoring:
    """Select the text, canaries and tasks for scoring a build whose next stage trains on the data sets in `names`.

    Args:
        is_held_out_required: whether there must be evaluation data in the trained languages, and in another.

    Raises:
        BuildError: the policy lacks text that the quality check needs.
        StateError: the canaries of a stage are missing.
        PolicyError: the policy does not allow a task's data.
        UsageError, DataError: a task cannot run in the quality check.
    """
    stages = manifest.accepted_stages
    check_tasks = tuple(_approve_task(task, manifest, data, names) for task in tasks)
    task_paths = {path for task in check_tasks for path in _task_data(task)}
    held_out = held_out_files(data, names, manifest, task_paths)
    own = own_languages(data, names, manifest)
    scored_before = {score.language for stage in stages for score in stage.evaluation.languages}
    problems = missing_held_out(own, held_out, scored_before, is_required=is_held_out_required)
    if problems:
        raise BuildError("; ".join(problems))

    context_length = read_context_length(build / BASE_FOLDER)
    return Scoring(
        held_out=held_out,
        own=own,
        window=_MAX_WINDOW_TOKENS if context_length is None else min(context_length, _MAX_WINDOW_TOKENS),
        canaries=tuple(canary for stage in stages for canary in _read_stage_canaries(build / stage.folder)),
        alternatives=max((stage.canaries.alternatives for stage in stages), default=1),
        tasks=check_tasks,
        held_out_part=find_held_out_part(data, manifest),
    )


def scoring_files(scoring: Scoring) -> list[Path]:
    """Return the files that a worker must be able to read for scoring."""
    paths = [Path(file.name) for file in scoring.files]
    for task in scoring.tasks:
        paths += map(Path, task.yaml_files)
        paths += _task_data(task)
    return paths


def _approve_task(limits: TaskLimits, manifest: BuildManifest, data: LabelledFolder, names: Sequence[str]) -> CheckTask:
    """Check that a task needs neither code nor network, and that the policy allows scoring on its data."""
    require_harness()
    task = tasks_at(Path(limits.task))[0]
    if task.has_code:
        raise DataError(
            f"{task.path} names Python functions, and the quality check runs no code of a task: use templates"
        )
    if not task.splits:
        raise DataError(
            f"{task.path} takes its data from the hub, and the quality check has no network: give it `data_files`"
        )

    dataset_by_path = {file.path.resolve(): file.dataset for file in data.labelled}
    for path in task.files:
        if path not in dataset_by_path:
            remedy = f"put it into {data.folder}, in a data set for evaluation"
            raise UnlabelledDataError(f"{path}, the data of the task {task.name}, has no label: {remedy}")
        violation = scoring_violation(dataset_by_path[path], data, names, manifest)
        if violation is not None:
            code, reason = violation
            raise PolicyError(f"the quality check cannot use the task {task.name}: {reason}", code)

    first_dataset = dataset_by_path[task.files[0]]
    return CheckTask(
        limits=limits,
        name=task.name,
        yaml_files=tuple(map(str, task.yaml_files)),
        splits={split: tuple(map(str, paths)) for split, paths in task.splits.items()},
        encoding=first_dataset.encoding,
        quoting=first_dataset.quoting,
        is_open=all(dataset_by_path[path].label is Label.OPEN for path in task.files),
    )


def _task_data(task: CheckTask) -> list[Path]:
    return [Path(path) for paths in task.splits.values() for path in paths]


def _read_stage_canaries(folder: Path) -> tuple[Canary, ...]:
    path = folder / CANARIES_NAME
    if not path.is_file():
        raise StateError(f"{path} is missing: without it nobody can tell what the stage has memorised")
    return read_canaries(path)
