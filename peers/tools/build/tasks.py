"""Scores models on the gate's tasks, inside the sandboxed worker. A result that is not finite is left out."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from peers.models.pretrained import load_tokenizer
from peers.tools.build.jobs import Answered, CheckTask, FromWorker
from peers.tools.build.manifest import TaskScore
from peers.tools.eval_tasks.confined import CodeError
from peers.tools.eval_tasks.loading import LoadedTasks, load_own
from peers.tools.eval_tasks.scoring import PromptSettings, TaskResult, prepare, score_tasks
from peers.tools.eval_tasks.task_files import OwnTask
from peers.tools.lineage.base import read_context_length
from swarm.clock import process_s
from swarm.errors import DataError

_TOLD_EVERY_S = 10.0


class GateTasks:
    """The loaded tasks, and their results by model folder. All models are asked with the Shared Base's tokenizer."""

    def __init__(self, tasks: Sequence[CheckTask], base: Path, out: Path, tell: Callable[[FromWorker], None]) -> None:
        """Raises DataError if a task cannot be asked as its limits say."""
        self._tokenizer = load_tokenizer(base)
        self._tasks = [(task, _loaded(task, out), _asking(task, read_context_length(base))) for task in tasks]
        self._tell = tell
        self._told_s = process_s()
        self._remarks: set[str] = set()
        self._found: dict[str, list[TaskResult | None]] = {}
        for task, loaded, asking in self._tasks:
            prepare(loaded, asking)
            metrics = list(loaded.tasks[task.name].higher_is_better())
            if task.limits.metric and task.limits.metric.partition(",")[0] not in metrics:
                raise DataError(f"the task {task.name} has no metric {task.limits.metric}: take {' or '.join(metrics)}")
            if asking.chat and not self._tokenizer.chat_template:
                raise DataError(f"the model has no chat template: leave `chat` out of the task {task.name}")

    def score(self, folder: str, model: Any) -> None:
        """Asks one model. Raises DataError."""
        self._found[folder] = []
        for task, loaded, asking in self._tasks:
            results, remarks = score_tasks(model, self._tokenizer, [loaded], asking, self._progress)
            for remark in sorted({*remarks} - self._remarks):
                self._tell(Answered(text=remark))
            self._remarks.update(remarks)
            named = (each for each in results if task.limits.metric in ("", each.metric, each.metric.split(",")[0]))
            self._found[folder].append(next(named, None))

    def scores(self, base: str, before: str, after: str) -> tuple[TaskScore, ...]:
        """The results of three folders that were scored."""
        found: list[TaskScore] = []
        for at, (task, _, _) in enumerate(self._tasks):
            results = [self._found[folder][at] for folder in (base, before, after)]
            values, last = [each.value for each in results if each and each.value is not None], results[-1]
            if last is not None and len(values) == len(results):
                score = TaskScore(
                    n=at + 1,
                    name=task.name,
                    is_open=task.is_open,
                    metric=last.metric,
                    higher_is_better=last.higher_is_better is not False,
                    base=values[0],
                    before=values[1],
                    after=values[2],
                    stderr=last.stderr,
                    examples=last.examples,
                )
                found.append(score)
        return tuple(found)

    def _progress(self, text: str) -> None:
        if process_s() - self._told_s >= _TOLD_EVERY_S:
            self._told_s = process_s()
            self._tell(Answered(text=text))


def _loaded(task: CheckTask, out: Path) -> LoadedTasks:
    splits = {split: tuple(map(Path, paths)) for split, paths in task.splits.items()}
    own = OwnTask(Path(task.limits.task), task.name, splits, tuple(map(Path, task.described_in)))
    try:
        return load_own(replace(own, encoding=task.encoding, quoting=task.quoting), out)
    except CodeError as error:
        raise DataError(f"{error}, and the gate runs no such code: take a metric that the harness has itself") from None


def _asking(task: CheckTask, longest: int | None) -> PromptSettings:
    return PromptSettings(
        limit=task.limits.limit, fewshot=task.limits.num_fewshot, chat=task.limits.chat, context=longest
    )
