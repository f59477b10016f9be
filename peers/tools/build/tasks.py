"""Scores models on the evaluation tasks of a build's quality check. This runs inside the sandboxed worker.

The worker calls `TaskScorer.score` for the Shared Base, and for the build's model before and after its job. `scores`
then combines the three results.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peers.models.pretrained import load_tokenizer
from peers.tools.build.jobs import CheckTask, FromWorker, TaskProgress
from peers.tools.build.scores import TaskScore
from peers.tools.eval_tasks.confined import CodeError
from peers.tools.eval_tasks.loading import LoadedTasks, load_own
from peers.tools.eval_tasks.scoring import PromptSettings, TaskResult, prepare, score_tasks
from peers.tools.eval_tasks.task_files import OwnTask
from peers.tools.lineage.base import read_context_length
from swarm.clock import process_s
from swarm.errors import DataError

_PROGRESS_INTERVAL_S = 10.0


class _PreparedTask(NamedTuple):
    """A task as the job names it, with its loaded data and the settings for its prompts."""

    task: CheckTask
    loaded: LoadedTasks
    settings: PromptSettings


class TaskScorer:
    """Loads the tasks once, and collects their results for several models. All use the Shared Base's tokenizer."""

    def __init__(self, tasks: Sequence[CheckTask], base: Path, out: Path, send: Callable[[FromWorker], None]) -> None:
        """Load the tasks. Raises DataError if one cannot run with the settings that the recipe gives it."""
        self._tokenizer = load_tokenizer(base)
        self._tasks = [
            _PreparedTask(task, _load_task(task, out), _prompt_settings(task, read_context_length(base)))
            for task in tasks
        ]
        self._send = send
        self._last_progress_s = process_s()
        self._sent_remarks: set[str] = set()
        self._results_by_folder: dict[str, list[TaskResult | None]] = {}

        for task, loaded, settings in self._tasks:
            prepare(loaded, settings)
            metrics = list(loaded.tasks[task.name].higher_is_better())
            if task.limits.metric and _without_filter(task.limits.metric) not in metrics:
                raise DataError(f"the task {task.name} has no metric {task.limits.metric}: take {' or '.join(metrics)}")
            if settings.chat and not self._tokenizer.chat_template:
                raise DataError(f"the model has no chat template: leave `chat` out of the task {task.name}")

    def score(self, folder: str, model: Any) -> None:
        """Score one model on all tasks, and keep the results under the name of its folder. Raises DataError."""
        self._results_by_folder[folder] = []
        for task, loaded, settings in self._tasks:
            results, remarks = score_tasks(model, self._tokenizer, [loaded], settings, self._report_progress)
            for remark in sorted(set(remarks) - self._sent_remarks):
                self._send(TaskProgress(text=remark))
            self._sent_remarks.update(remarks)
            self._results_by_folder[folder].append(_select_metric(results, task.limits.metric))

    def scores(self, base: str, before: str, after: str) -> tuple[TaskScore, ...]:
        """Combine the results of three scored folders. A task is left out unless all three have a finite result."""
        scores: list[TaskScore] = []
        for index, (task, _, _) in enumerate(self._tasks):
            results = [self._results_by_folder[folder][index] for folder in (base, before, after)]
            values = [result.value for result in results if result is not None and result.value is not None]
            final = results[-1]
            if final is None or len(values) < len(results):
                continue
            base_value, before_value, after_value = values
            score = TaskScore(
                number=index + 1,
                name=task.name,
                is_open=task.is_open,
                metric=final.metric,
                higher_is_better=final.higher_is_better is not False,
                base=base_value,
                before=before_value,
                after=after_value,
                stderr=final.stderr,
                examples=final.examples,
            )
            scores.append(score)
        return tuple(scores)

    def _report_progress(self, text: str) -> None:
        if process_s() - self._last_progress_s >= _PROGRESS_INTERVAL_S:
            self._last_progress_s = process_s()
            self._send(TaskProgress(text=text))


def _select_metric(results: Sequence[TaskResult], metric: str) -> TaskResult | None:
    """Return the result of the named metric, or the first result if the name is empty."""
    for result in results:
        if metric in ("", result.metric, _without_filter(result.metric)):
            return result
    return None


def _without_filter(metric: str) -> str:
    """Remove the name of the harness's filter, which follows a comma."""
    return metric.partition(",")[0]


def _load_task(task: CheckTask, out: Path) -> LoadedTasks:
    own_task = OwnTask(
        path=Path(task.limits.task),
        name=task.name,
        splits={split: tuple(map(Path, paths)) for split, paths in task.splits.items()},
        yaml_files=tuple(map(Path, task.yaml_files)),
        encoding=task.encoding,
        quoting=task.quoting,
    )
    try:
        return load_own(own_task, out)
    except CodeError as error:
        raise DataError(
            f"{error}, and the quality check runs no such code: take a metric that the harness has itself"
        ) from None


def _prompt_settings(task: CheckTask, context_length: int | None) -> PromptSettings:
    limits = task.limits
    return PromptSettings(limit=limits.limit, fewshot=limits.num_fewshot, chat=limits.chat, context=context_length)
