"""Reads and checks a recipe, the TOML file that lists the stages of a build in order.

A build fine-tunes the Shared Base into a member's own model. *Canaries* are random secrets that are planted in the data
to test for memorisation. The recipe's tables correspond to types in `peers.tools.build.settings`:

    version = 1

    [[stage]]
    stage = "cpt"                   # cpt | sft | dpo
    data = ["parliament debates"]   # data sets of the policy file, by name
    method = "lora"                 # lora | full
    steps = 200                     # ... and the other fields of `Settings`

    [gate]                          # `Limits`, for the quality check
    [[gate.tasks]]                  # `TaskLimits`
    [canaries]                      # `Canaries`
"""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from peers.tools.build.settings import Canaries, Limits, Method, Settings, StageName, TaskLimits
from swarm.errors import DataError, UsageError
from swarm.storage.disk import read_file
from swarm.text.decoding import NotTextError, decode_document
from swarm.text.toml_errors import describe_error

MAX_RECIPE_BYTES = 262_144
_POSITIVE_KEYS = (
    "steps",
    "batch_size",
    "checkpoint_steps",
    "lora_rank",
    "lora_alpha",
    "count",
    "insertions",
    "alternatives",
    "limit",
    "learning_rate",
    "beta",
    "retention_factor",
    "max_exposure_bits",
)
"""The keys whose values must be above zero. Others may be zero."""
_MAY_BE_NEGATIVE = ("at_least", "at_most", "max_worsening")
"""Metrics can be negative, and a negative worsening demands a gain."""
_MIN_SEQUENCE_LENGTH = 64
"""No canary fits into a shorter sequence. `training.py` checks the exact length with the tokenizer."""


@dataclass(frozen=True)
class StageRequest:
    """One stage to run, as a recipe or the command line describes it."""

    name: StageName
    data: tuple[str, ...]
    method: Method
    settings: Settings
    canaries: Canaries
    limits: Limits


class _StageTable(Settings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    stage: StageName
    """Continued pre-training (`cpt`), supervised fine-tuning (`sft`) or direct preference optimisation (`dpo`)."""
    data: tuple[str, ...]
    method: Method = "lora"


class _RecipeFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    version: Literal[1]
    stage: tuple[_StageTable, ...]
    gate: Limits = Limits()
    canaries: Canaries = Canaries()


def read_recipe(path: Path) -> tuple[StageRequest, ...]:
    """Return the stages of a recipe file, in order.

    Raises:
        UsageError: `path` does not exist.
        StateError: the file cannot be read.
        DataError: the file is no text or no TOML, or a key is missing, unknown or wrong; the message names the line or
            the key.
    """
    recipe = _parse_recipe(path)
    if not recipe.stage:
        raise DataError(f"recipe {path} has no [[stage]]")

    tasks = tuple(_resolve_task(path, task) for task in recipe.gate.tasks)
    limits = msgspec.structs.replace(recipe.gate, tasks=tasks)
    requests: list[StageRequest] = []
    for table in recipe.stage:
        settings = Settings(**{name: getattr(table, name) for name in Settings.__struct_fields__})
        request = StageRequest(table.stage, table.data, table.method, settings, recipe.canaries, limits)
        check_request(request, f"recipe {path}")
        requests.append(request)
    return tuple(requests)


def _parse_recipe(path: Path) -> _RecipeFile:
    data = read_file(path)
    if data is None:
        raise UsageError(f"recipe {path} does not exist")
    if len(data) > MAX_RECIPE_BYTES:
        raise DataError(f"recipe {path} is longer than {MAX_RECIPE_BYTES} bytes")
    try:
        text = decode_document(data)
    except NotTextError as error:
        raise DataError(f"recipe {path}, {error}: save it as UTF-8") from None
    try:
        return msgspec.toml.decode(text, type=_RecipeFile)
    except msgspec.ValidationError as error:
        raise DataError(f"recipe {path}, {describe_error(text, error)}") from None
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise DataError(f"recipe {path} is not TOML: {error}") from None


def check_request(request: StageRequest, origin: str) -> None:
    """Check that a stage's settings make sense. Raises a DataError whose message begins with `origin`."""
    settings = request.settings
    canaries = request.canaries
    for table in (settings, canaries, request.limits, *request.limits.tasks):
        values: dict[str, Any] = msgspec.to_builtins(table)
        for key, value in values.items():
            if isinstance(value, int | float) and not _is_in_range(key, value):
                raise DataError(f"{origin}: {key} is {value}, expected a number above 0")
    if settings.sequence_length < _MIN_SEQUENCE_LENGTH:
        raise DataError(f"{origin}: sequence_length is {settings.sequence_length}, at least {_MIN_SEQUENCE_LENGTH}")

    sequences = settings.steps * settings.batch_size
    planted = canaries.count * canaries.insertions
    if sequences < planted:
        raise DataError(
            f"{origin}: the stage {request.name} sees {sequences} sequences, too few for {planted} canaries"
        )

    measurable_bits = math.log2(canaries.alternatives + 1)
    if request.limits.max_exposure_bits >= measurable_bits:
        raise DataError(
            f"{origin}: {canaries.alternatives} alternatives show an exposure of {measurable_bits:.1f} bits at most: "
            f"max_exposure_bits {request.limits.max_exposure_bits:g} would refuse nothing"
        )
    if not request.data:
        raise DataError(f"{origin}: the stage {request.name} names no data set of the policy")


def _is_in_range(key: str, value: float) -> bool:
    if not math.isfinite(value):
        return False
    if key in _POSITIVE_KEYS:
        return value > 0
    return value >= 0 or key in _MAY_BE_NEGATIVE


def _resolve_task(recipe: Path, task: TaskLimits) -> TaskLimits:
    """Make a task's path absolute, so that `build evaluate` later finds it from any folder."""
    path = (recipe.parent / Path(task.task).expanduser()).resolve()
    if not path.is_file():
        raise DataError(
            f"recipe {recipe}: the task {path} is no file. Give a YAML file or a file of questions, relative to the "
            "recipe: the quality check has no network, so it cannot run the harness's own tasks"
        )
    return msgspec.structs.replace(task, task=str(path))
