"""Refuses evaluation tasks that would download code from the Hugging Face Hub, which no option allows.

The `evaluate` library downloads a metric's Python and runs it. Some tasks, such as French HellaSwag, import that
library without using it. So the import gets a stand-in module, and only loading a metric from it is refused.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import FunctionType
from typing import Any, NoReturn
from unittest.mock import Mock, patch

import transformers.dynamic_module_utils

from swarm.errors import DataError

_LIBRARY = "evaluate"
_REMEDY = "write the model with `tapestry export`, and run `lm-eval` on that folder yourself"


class _MetricRequested(BaseException):
    """A task has asked for a metric. It is not an `Exception`, since tasks catch those and then report wrong scores."""


def _refuse_load(path: str, *_: object, **_options: object) -> NoReturn:
    raise _MetricRequested(path)


_STAND_IN = module_from_spec(ModuleSpec(_LIBRARY, None))
vars(_STAND_IN)["load"] = _refuse_load


@contextmanager
def refusing_hub_code(task: str) -> Generator[None]:
    """Raise DataError if the harness asks for code from the Hub inside the block."""
    # Some of the harness's own tasks load a tokenizer with `trust_remote_code=True`.
    refusal = DataError(
        f"{task} takes the code of a model or tokenizer from the Hugging Face Hub, and Tapestry never runs such code, "
        f"whatever the options: {_REMEDY}"
    )
    real_library = sys.modules.get(_LIBRARY)
    sys.modules[_LIBRARY] = _STAND_IN
    try:
        with patch.object(transformers.dynamic_module_utils, "get_cached_module_file", Mock(side_effect=refusal)):
            yield
    except _MetricRequested as request:
        raise _metric_error(task, f"the metric {request}") from None
    finally:
        del sys.modules[_LIBRARY]
        if real_library is not None:
            sys.modules[_LIBRARY] = real_library


def refuse_late_metrics(name: str, task: Any) -> None:
    """Raise DataError now if a task would ask for such a metric only after the model has answered every example."""
    scorers = [task.config.process_results]
    for table in ("_metric_fn_list", "_aggregation_list"):  # a task that is a Python class may lack them
        scorers += getattr(task, table, {}).values()
    for scorer in scorers:
        if not isinstance(scorer, FunctionType):
            continue
        # See whether the function refers to the stand-in, under whatever name its module imported that.
        used_globals = (scorer.__globals__.get(global_name) for global_name in scorer.__code__.co_names)
        if any(value is _STAND_IN or value is _refuse_load for value in used_globals):
            raise _metric_error(name, f"a metric for {scorer.__name__}")


def _metric_error(task: str, metric: str) -> DataError:
    return DataError(
        f"{task} needs {metric}, which is not built into the harness. The `evaluate` library would download it from "
        f"the Hugging Face Hub, and Tapestry never runs such code, whatever the options: {_REMEDY}"
    )
