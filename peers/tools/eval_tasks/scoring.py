"""Scores a model on tasks with lm-evaluation-harness, as `lm-eval run --model hf` does with its default seeds."""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
import torch
from lm_eval.defaults import DEFAULT_OTHER_SEED, DEFAULT_RANDOM_SEED
from lm_eval.evaluator import evaluate
from lm_eval.models.huggingface import HFLM

from peers.tools.eval_tasks.confined import confined
from peers.tools.eval_tasks.loading import LoadedTasks
from swarm.errors import DataError

_BOOTSTRAP_RESAMPLES = 1000
"""The number of resamples for standard errors that have no formula. The harness's 100,000 take minutes."""
_DEFAULT_GENERATED_TOKENS = 256


@dataclass(frozen=True, kw_only=True)
class PromptSettings:
    """How a task's examples are presented to a model."""

    limit: int | None = None
    """The maximum number of examples, taken from the beginning of each task."""
    fewshot: int | None = None
    """The number of solved examples before each question. None uses the task's own setting."""
    chat: bool = False
    """Whether prompts go through the model's chat template."""
    context: int | None = None
    """The context length in tokens. None uses that of the model's config."""


@dataclass(frozen=True, kw_only=True)
class TaskResult:
    """One metric of a task or group. The field names are keys of the `--json` output."""

    task: str
    metric: str
    """The metric's name, followed by a comma and the harness's filter if there is one."""
    value: float | None
    """None if the result is not a finite number."""
    stderr: float | None
    higher_is_better: bool | None
    examples: int
    fewshot: int | None


def score_tasks(
    model: Any, tokenizer: Any, tasks: Sequence[LoadedTasks], settings: PromptSettings, report: Callable[[str], None]
) -> tuple[list[TaskResult], list[str]]:
    """Return the results, with a group's before those of its tasks, and remarks on the examples. Raises DataError."""
    for loaded in tasks:
        prepare(loaded, settings)

    results: list[TaskResult] = []
    remarks = [line for loaded in tasks for line in loaded.remarks]
    for loaded in tasks:
        with confined(loaded.name, allows_code=loaded.allows_code, is_private=loaded.is_private) as remark_counts:
            wrapper = cast("Any", HFLM)(model, backend="causal", tokenizer=tokenizer, max_length=settings.context)
            wrapper.set_cache_hook(_ProgressHook(loaded, report))
            random.seed(DEFAULT_RANDOM_SEED)
            np.random.seed(DEFAULT_OTHER_SEED)
            torch.manual_seed(DEFAULT_OTHER_SEED)
            output: Any = evaluate(
                lm=wrapper,
                task_dict={"tasks": dict(loaded.tasks), "groups": dict(loaded.groups)},
                limit=settings.limit,
                bootstrap_iters=_BOOTSTRAP_RESAMPLES,
                log_samples=False,
                apply_chat_template=settings.chat,
                fewshot_as_multiturn=settings.chat,
                confirm_run_unsafe_code=loaded.allows_code,
            )
        for name in (*loaded.groups, *loaded.tasks):
            results += _extract_results(name, output)
        remarks += [f"{loaded.name}: {count:,} {remark}" for remark, count in remark_counts.items()]
    return results, remarks


def prepare(loaded: LoadedTasks, settings: PromptSettings) -> None:
    """Configure and reseed the tasks, so that every model sees the same prompts.

    Raises:
        DataError: a task cannot run with these settings.
    """
    for name, task in loaded.tasks.items():
        shots = _choose_shots(task.get_config("num_fewshot"), settings.fewshot)
        task.set_config(key="num_fewshot", value=shots)
        task.set_fewshot_seed(seed=DEFAULT_OTHER_SEED)

        if shots and loaded.is_private:
            available = len(task.sampler.df)
            if task.fewshot_cfg.split == task.config.test_split:
                available -= 1  # a question is never its own example
            if shots > available:
                raise DataError(
                    f"{name} has {available:,} examples to show before a question, not {shots}: ask for fewer"
                )

        if task.get_config("output_type") == "generate_until" and settings.context is not None:
            generation = task.get_config("generation_kwargs") or {}
            generated_tokens = generation.get("max_gen_toks", _DEFAULT_GENERATED_TOKENS)
            if generated_tokens >= settings.context:
                raise DataError(
                    f"{name} lets the model write {generated_tokens} tokens, and the context has {settings.context}: "
                    "lower `max_gen_toks` in the task's `generation_kwargs`"
                )


def _choose_shots(task_shots: int | None, requested_shots: int | None) -> int:
    """Return the number of solved examples. The user's choice wins, except over a task that demands none."""
    if requested_shots is None or task_shots == 0:
        return task_shots or 0
    return requested_shots


class _ProgressHook:
    """Reports progress by posing as the harness's cache, which is notified of every answered request."""

    def __init__(self, loaded: LoadedTasks, report: Callable[[str], None]) -> None:
        self._loaded = loaded
        self._report = report
        self._answered = 0

    def add_partial(self, *_: object) -> None:
        self._answered += 1
        requests = sum(len(task.instances) for task in self._loaded.tasks.values())
        self._report(f"{self._loaded.name}: {self._answered:,} of {max(requests, self._answered):,} requests answered")


def _extract_results(name: str, output: dict[str, Any]) -> list[TaskResult]:
    """Read one task's metrics from the harness's output, whose keys are "METRIC,FILTER" and "METRIC_stderr,FILTER"."""
    values: dict[str, Any] = output["results"].get(name, {})
    results: list[TaskResult] = []
    for key, value in values.items():
        if "," not in key or "_stderr," in key:
            continue
        metric, filter_name = key.split(",", 1)
        result = TaskResult(
            task=name,
            metric=metric if filter_name == "none" else key,
            value=_finite(value),
            stderr=_finite(values.get(f"{metric}_stderr,{filter_name}")),
            higher_is_better=output["higher_is_better"].get(name, {}).get(metric),
            examples=values.get("sample_len", 0),
            fewshot=output["n-shot"].get(name),
        )
        results.append(result)
    return results


def _finite(value: object) -> float | None:
    if isinstance(value, int | float | np.number) and math.isfinite(value):
        return float(value)
    return None
