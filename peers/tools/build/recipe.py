"""Reads a recipe: the stages of a build in order, with their settings, as TOML.

version = 1

[[stage]]
stage = "cpt"                   # cpt | sft | dpo
data = ["parliament debates"]   # data sets of the policy file, by name
method = "lora"                 # lora | full
steps = 200                     # ... and the other settings of peers.tools.build.manifest.Settings

[gate]                          # peers.tools.build.manifest.Limits
[[gate.tasks]]                  # peers.tools.build.manifest.TaskLimits
[canaries]                      # peers.tools.build.manifest.Canaries
"""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from peers.tools.build.manifest import Canaries, Limits, Method, Settings, StageName, TaskLimits
from swarm.errors import DataError, UsageError
from swarm.storage.disk import read_file
from swarm.text.decoding import NotTextError, decode_document
from swarm.text.toml_errors import describe_error

MAX_RECIPE_BYTES = 262_144
_AT_LEAST_ONE = (
    *("steps", "batch_size", "checkpoint_steps", "lora_rank", "lora_alpha", "count", "insertions", "alternatives"),
    "limit",
    *("learning_rate", "beta", "retention_factor", "max_exposure_bits"),
)
"""Keys that must be above zero. The last four need not be whole numbers."""
_SIGNED = ("at_least", "at_most", "max_worsening")
"""Metrics can be negative, and a negative worsening demands a gain."""
_MIN_SEQUENCE = 64
"""Shorter sequences hold no canary in any form. `training.py` checks the exact length with the tokenizer."""


@dataclass(frozen=True)
class StageRequest:
    """One stage, as it was asked for."""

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
    """The stages of a recipe file.

    Raises:
        UsageError: `path` does not exist.
        StateError: the file cannot be read.
        DataError: the file is no text or no TOML, or a key is missing, unknown or wrong; the message names the line or
            the key.
    """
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
        file = msgspec.toml.decode(text, type=_RecipeFile)
    except msgspec.ValidationError as error:
        raise DataError(f"recipe {path}, {describe_error(text, error)}") from None
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise DataError(f"recipe {path} is not TOML: {error}") from None
    if not file.stage:
        raise DataError(f"recipe {path} has no [[stage]]")
    gate = msgspec.structs.replace(file.gate, tasks=tuple(_beside(path, task) for task in file.gate.tasks))
    stages: list[StageRequest] = []
    for table in file.stage:
        settings = Settings(**{name: getattr(table, name) for name in Settings.__struct_fields__})
        stages.append(StageRequest(table.stage, table.data, table.method, settings, file.canaries, gate))
        check_request(stages[-1], f"recipe {path}")
    return tuple(stages)


def check_request(asked: StageRequest, origin: str) -> None:
    """Raises DataError for a number that makes no sense."""
    for part in (asked.settings, asked.canaries, asked.limits, *asked.limits.tasks):
        values: dict[str, Any] = msgspec.to_builtins(part)
        for key, value in values.items():
            if not isinstance(value, int | float):
                continue
            if not math.isfinite(value) or (value < 0 and key not in _SIGNED) or (key in _AT_LEAST_ONE and value == 0):
                raise DataError(f"{origin}: {key} is {value}, expected a number above 0")
    if asked.settings.sequence_length < _MIN_SEQUENCE:
        raise DataError(f"{origin}: sequence_length is {asked.settings.sequence_length}, at least {_MIN_SEQUENCE}")
    seen, planted = asked.settings.steps * asked.settings.batch_size, asked.canaries.count * asked.canaries.insertions
    if seen < planted:
        raise DataError(f"{origin}: the stage {asked.name} sees {seen} sequences, too few for {planted} canaries")
    most_bits = math.log2(asked.canaries.alternatives + 1)
    if asked.limits.max_exposure_bits >= most_bits:
        raise DataError(
            f"{origin}: {asked.canaries.alternatives} alternatives show an exposure of {most_bits:.1f} bits at most: "
            f"max_exposure_bits {asked.limits.max_exposure_bits:g} would refuse nothing"
        )
    if not asked.data:
        raise DataError(f"{origin}: the stage {asked.name} names no data set of the policy")


def _beside(recipe: Path, task: TaskLimits) -> TaskLimits:
    """The task with an absolute path, so that `build evaluate` finds it from any folder."""
    path = (recipe.parent / Path(task.task).expanduser()).resolve()
    if not path.is_file():
        raise DataError(
            f"recipe {recipe}: the task {path} is no file. Give a YAML file or a file of questions, from the recipe's "
            "folder on: the gate has no network, so the harness's own tasks are out of its reach"
        )
    return msgspec.structs.replace(task, task=str(path))
