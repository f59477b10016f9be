"""Keeps the harness from printing a task's data, and from running code from the Hub or without consent.

The harness has no settings for either, so this module changes some of its globals for the time of a call.
"""

import logging
import os
import traceback
import warnings
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

import datasets.config
import lm_eval.utils
from jinja2 import StrictUndefined, TemplateError
from jinja2.sandbox import SandboxedEnvironment

from peers.tools.eval_tasks.hub_metrics import refusing_hub_code
from swarm.errors import DataError, TapestryError, first_line

_REMARKS = {
    "Combined length of context": "prompts are longer than the context, and lose their beginnings",
    "Label index was not in within range": "examples have an answer that is none of their choices, and count as wrong",
}
"""By their first words, the harness's warnings that bear on a score. Its own words may quote the data."""


class CodeError(DataError):
    """A task would run code that the user has not allowed."""


class _Counting(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        self.counts.update(ours for theirs, ours in _REMARKS.items() if str(record.msg).startswith(theirs))


@contextmanager
def confined(task: str, *, allows_code: bool, is_private: bool) -> Generator[Counter[str]]:
    """Runs a call of the harness. Yields a count of remarks on the examples.

    Args:
        task: for messages.
        is_private: whether errors must not quote the data.

    Raises:
        DataError: the call has failed.
    """
    counting = _Counting()
    with ExitStack() as stack:
        nowhere = stack.enter_context(Path(os.devnull).open("w", encoding="utf-8", errors="replace"))
        stack.enter_context(redirect_stdout(nowhere))
        stack.enter_context(redirect_stderr(nowhere))
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        for name in ("lm_eval", "datasets", "huggingface_hub"):
            stack.enter_context(patch.multiple(logging.getLogger(name), handlers=[counting], propagate=False))
        stack.enter_context(patch.dict(os.environ, DISABLE_MULTIPROC="1"))  # forks a model for standard errors
        # `datasets` would also report the loading of local files.
        stack.enter_context(patch.object(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", new=False))
        stack.enter_context(refusing_hub_code(task))
        if not allows_code:
            # The harness's own Jinja lets a template reach all of Python.
            templates = SandboxedEnvironment(undefined=StrictUndefined, keep_trailing_newline=True)
            templates.filters.update(lm_eval.utils.env.filters)
            stack.enter_context(patch.object(lm_eval.utils, "env", templates))
        try:
            yield counting.counts
        except (TapestryError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001 - a task's file can make the harness raise anything
            raise _failure(task, error, is_private=is_private) from None


def _failure(task: str, error: Exception, *, is_private: bool) -> DataError:
    if isinstance(error, ModuleNotFoundError):
        return DataError(f"{task} needs another package: {first_line(error)}")
    frames = [each for each in traceback.extract_tb(error.__traceback__) if "lm_eval" in Path(each.filename).parts]
    if isinstance(error, AssertionError) and frames and "<= self.max_length" in (frames[-1].line or ""):
        remedy = "shorten it, or raise `tapestry eval --sequence-length` if the model allows more"
        return DataError(f"{task} has a choice or an answer that is longer than the context: {remedy}")
    if isinstance(error, TypeError) and "NoneType" in str(error):
        return DataError(f"{task} lacks a value ({first_line(error)}): look for an empty cell, a null or a missing key")
    place = f" in {frames[-1].name}" if frames else ""
    is_harmless = not is_private or isinstance(error, TemplateError | TypeError | OSError)
    cause = f"{type(error).__name__}{place}{f': {first_line(error)}' if is_harmless else ''}"
    return DataError(f"the harness fails on {task} ({cause}): check the task's keys against its data")
