"""Restricts lm-evaluation-harness, so that it prints none of a task's data and runs no code without consent.

Code from the Hugging Face Hub is refused even with consent (see `hub_metrics.py`). The harness has no settings for any
of this, so `confined` patches some of its globals for the duration of a call.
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
"""Our wording for each warning of the harness that affects a score, keyed by the warning's first words.

The harness's own wording is never shown, because it may quote the data."""


class CodeError(DataError):
    """A task would run code that the user has not allowed."""


class _RemarkCounter(logging.Handler):
    """A log handler that counts the warnings in `_REMARKS`, and discards everything."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        for prefix, remark in _REMARKS.items():
            if str(record.msg).startswith(prefix):
                self.counts[remark] += 1


@contextmanager
def confined(task: str, *, allows_code: bool, is_private: bool) -> Generator[Counter[str]]:
    """Confine the calls of the harness inside the block, and yield a counter of remarks on the examples.

    Args:
        task: the task's name, for messages.
        allows_code: whether the task's templates may run arbitrary Python.
        is_private: whether errors must not quote the data.

    Raises:
        DataError: the harness has failed.
    """
    handler = _RemarkCounter()
    with ExitStack() as stack:
        nowhere = stack.enter_context(Path(os.devnull).open("w", encoding="utf-8", errors="replace"))
        stack.enter_context(redirect_stdout(nowhere))
        stack.enter_context(redirect_stderr(nowhere))
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        for name in ("lm_eval", "datasets", "huggingface_hub"):
            stack.enter_context(patch.multiple(logging.getLogger(name), handlers=[handler], propagate=False))

        # Otherwise the harness would fork this process, with its model, to compute standard errors.
        stack.enter_context(patch.dict(os.environ, DISABLE_MULTIPROC="1"))
        # Otherwise `datasets` would report even the loading of local files as a download.
        stack.enter_context(patch.object(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", new=False))
        stack.enter_context(refusing_hub_code(task))
        if not allows_code:
            # The harness's own Jinja environment lets a template reach all of Python.
            templates = SandboxedEnvironment(undefined=StrictUndefined, keep_trailing_newline=True)
            templates.filters.update(lm_eval.utils.env.filters)
            stack.enter_context(patch.object(lm_eval.utils, "env", templates))

        try:
            yield handler.counts
        except TapestryError, MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - a task's file can make the harness raise anything
            raise _explain_failure(task, error, is_private=is_private) from None


def _explain_failure(task: str, error: Exception, *, is_private: bool) -> DataError:
    """Translate an exception of the harness into an error that names the likely cause and its remedy."""
    if isinstance(error, ModuleNotFoundError):
        return DataError(f"{task} needs another package: {first_line(error)}")
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "lm_eval" in Path(frame.filename).parts]
    if isinstance(error, AssertionError) and frames and "<= self.max_length" in (frames[-1].line or ""):
        remedy = "shorten it, or raise `tapestry eval --sequence-length` if the model allows more"
        return DataError(f"{task} has a choice or an answer that is longer than the context: {remedy}")
    if isinstance(error, TypeError) and "NoneType" in str(error):
        return DataError(f"{task} lacks a value ({first_line(error)}): look for an empty cell, a null or a missing key")

    cause = type(error).__name__
    if frames:
        cause += f" in {frames[-1].name}"
    # The messages of other errors may quote an example.
    if not is_private or isinstance(error, TemplateError | TypeError | OSError):
        cause += f": {first_line(error)}"
    return DataError(f"the harness fails on {task} ({cause}): check the task's keys against its data")
