"""Scores a model on loaded tasks, as `lm-eval run --model hf` does with its default seeds."""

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

_RESAMPLES = 1000
"""For standard errors without a formula. The harness's 100,000 take minutes."""


@dataclass(frozen=True, kw_only=True)
class PromptSettings:
    """The way in which a model is asked."""

    limit: int | None = None
    """The most examples of each task, from its beginning."""
    fewshot: int | None = None
    """Solved examples before each question. None: as the task says."""
    chat: bool = False
    context: int | None = None
    """Tokens; None: as the model's config says."""


@dataclass(frozen=True, kw_only=True)
class TaskResult:
    """One metric of a task or group."""

    task: str
    metric: str
    """With the harness's filter behind a comma, if there is one."""
    value: float | None
    """None if it is no finite number."""
    stderr: float | None
    higher_is_better: bool | None
    examples: int
    fewshot: int | None


def score_tasks(
    model: Any, tokenizer: Any, tasks: Sequence[LoadedTasks], asking: PromptSettings, say: Callable[[str], None]
) -> tuple[list[TaskResult], list[str]]:
    """The results, a group's before those of its tasks; and remarks on the examples. Raises DataError."""
    for loaded in tasks:
        prepare(loaded, asking)
    results, remarks = list[TaskResult](), [line for loaded in tasks for line in loaded.remarks]
    for loaded in tasks:
        with confined(loaded.name, allows_code=loaded.allows_code, is_private=loaded.is_private) as counts:
            asked = cast("Any", HFLM)(model, backend="causal", tokenizer=tokenizer, max_length=asking.context)
            asked.set_cache_hook(_Progress(loaded, say))
            random.seed(DEFAULT_RANDOM_SEED)
            np.random.seed(DEFAULT_OTHER_SEED)
            torch.manual_seed(DEFAULT_OTHER_SEED)
            found: Any = evaluate(
                lm=asked,
                task_dict={"tasks": dict(loaded.tasks), "groups": dict(loaded.groups)},
                limit=asking.limit,
                bootstrap_iters=_RESAMPLES,
                log_samples=False,
                apply_chat_template=asking.chat,
                fewshot_as_multiturn=asking.chat,
                confirm_run_unsafe_code=loaded.allows_code,
            )
        results += [each for name in (*loaded.groups, *loaded.tasks) for each in _results(name, found)]
        remarks += [f"{loaded.name}: {count:,} {remark}" for remark, count in counts.items()]
    return results, remarks


def prepare(loaded: LoadedTasks, asking: PromptSettings) -> None:
    """Makes every model see the same prompts. Raises DataError if a task cannot be asked in this way."""
    for name, task in loaded.tasks.items():
        own = task.get_config("num_fewshot")
        shots = (own or 0) if asking.fewshot is None or own == 0 else asking.fewshot  # a task's own 0 is binding
        task.set_config(key="num_fewshot", value=shots)
        task.set_fewshot_seed(seed=DEFAULT_OTHER_SEED)
        if shots and loaded.is_private:
            spare = len(task.sampler.df) - (task.fewshot_cfg.split == task.config.test_split)
            if shots > spare:
                raise DataError(f"{name} has {spare:,} examples to show before a question, not {shots}: ask for fewer")
        if task.get_config("output_type") == "generate_until" and asking.context is not None:
            written = (task.get_config("generation_kwargs") or {}).get("max_gen_toks", 256)
            if written >= asking.context:
                raise DataError(
                    f"{name} lets the model write {written} tokens, and the context has {asking.context}: "
                    "lower `max_gen_toks` in the task's `generation_kwargs`"
                )


class _Progress:
    """Stands in for the harness's cache, which hears of every answered request."""

    def __init__(self, loaded: LoadedTasks, say: Callable[[str], None]) -> None:
        self._loaded = loaded
        self._say = say
        self._done = 0

    def add_partial(self, *_: object) -> None:
        self._done += 1
        requests = sum(len(task.instances) for task in self._loaded.tasks.values())
        self._say(f"{self._loaded.name}: {self._done:,} of {max(requests, self._done):,} requests answered")


def _results(name: str, found: dict[str, Any]) -> list[TaskResult]:
    values: dict[str, Any] = found["results"].get(name, {})
    named = [key.split(",", 1) for key in values if "," in key and "_stderr," not in key]
    return [
        TaskResult(
            task=name,
            metric=metric if filtered == "none" else f"{metric},{filtered}",
            value=_finite(values[f"{metric},{filtered}"]),
            stderr=_finite(values.get(f"{metric}_stderr,{filtered}")),
            higher_is_better=found["higher_is_better"].get(name, {}).get(metric),
            examples=values.get("sample_len", 0),
            fewshot=found["n-shot"].get(name),
        )
        for metric, filtered in named
    ]


def _finite(value: object) -> float | None:
    return float(value) if isinstance(value, int | float | np.number) and math.isfinite(value) else None
