"""Keeps the harness from printing a task's data, and from running code from the Hub or without consent.

The harness has no settings for either, so this module changes some of its globals for the time of a call.
"""

import logging
import os
import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import Mock, patch

import datasets.config
import lm_eval.utils
import transformers.dynamic_module_utils
from jinja2 import StrictUndefined, TemplateError
from jinja2.sandbox import SandboxedEnvironment

from swarm.errors import DataError, TapestryError, first_line

_METRICS_OF_THE_HUB = "evaluate"
"""This library downloads a metric's Python from the hub, and runs it."""
_REMARKS = {
    "Combined length of context": "prompts are longer than the context, and lose their beginnings",
    "Label index was not in within range": "examples have an answer that is none of their choices, and count as wrong",
}
"""By their first words, the harness's warnings that bear on a score. Its own words may quote the data."""


class CodeError(DataError):
    """A task would run code that the user has not allowed."""


def hub_code_error(task: str, code: str) -> DataError:
    """Returns the refusal of a task that needs code from the Hub, which no option allows."""
    return DataError(
        f"{task} takes {code} from the Hugging Face Hub, and Tapestry never runs such code: "
        "write the model with `tapestry export`, and run `lm-eval` on that folder yourself"
    )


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
        stack.enter_context(_without_module(_METRICS_OF_THE_HUB))
        # Some of the harness's own tasks load a tokenizer with `trust_remote_code=True`.
        refuse = Mock(side_effect=hub_code_error(task, "the code of a model or tokenizer"))
        stack.enter_context(patch.object(transformers.dynamic_module_utils, "get_cached_module_file", refuse))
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


@contextmanager
def _without_module(name: str) -> Generator[None]:
    before = sys.modules.get(name)
    sys.modules[name] = None  # pyright: ignore[reportArgumentType]
    try:
        yield
    finally:
        del sys.modules[name]
        if before is not None:
            sys.modules[name] = before


def _failure(task: str, error: Exception, *, is_private: bool) -> DataError:
    if isinstance(error, ModuleNotFoundError):
        if error.name == _METRICS_OF_THE_HUB:
            return hub_code_error(task, "the code of a metric")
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
