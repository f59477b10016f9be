"""Says which tensors of a loop's own model are the run's vector, and in which form (`model.named_tensors`).

The founder's safetensors file decides. Its names, shapes and dtypes reach every peer among the model's files.

    running statistics   at the front of the vector; a variance as its square root
    other floats         behind them, as they are: parameters, and buffers such as a router's bias
    constants            not in the vector: integers, and masks that hold minus infinity

A root has the unit of the mean beside it, so both suit one block of the quantiser. Its square is never negative,
whatever the outer step and the rounding do.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, Self

import msgspec
from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor

from swarm.charter.model import Model
from swarm.errors import ModelError, first_line
from swarm.vector.flatten import Schema, elements, schema_digest

_SHARED_NAME, _CONSTANTS_NAME = "tensors.json", "constants.safetensors"
_MEAN, _VARIANCE = "running_mean", "running_var"
_FRONT = "\0"
"""Sorts before every name."""
_SCALE = 1 / 16
"""Statistics move by whole units in a round, and weights by hundredths. Limits and ranges are made for weights."""

Float = Literal["float64", "float32", "bfloat16", "float16"]


class Entry(msgspec.Struct, frozen=True):
    dtype: Float
    shape: tuple[Annotated[int, msgspec.Meta(ge=0, lt=2**62)], ...]


@dataclass(frozen=True)
class Layout:
    """The tensors of the founder's file, by name."""

    shared: Mapping[str, Entry]
    constants: dict[str, Tensor]

    @classmethod
    def read(cls, files: Path, model: Model) -> Self:
        """From the verified folder of a model's files. Raises ModelError: the founder may be a stranger."""
        try:
            shared = msgspec.json.decode((files / _SHARED_NAME).read_bytes(), type=dict[str, Entry])
            layout = cls(shared, load_file(files / _CONSTANTS_NAME))
        except (OSError, msgspec.DecodeError, RecursionError, SafetensorError) as error:
            raise ModelError(f"the run's list of tensors is damaged ({first_line(error)}): tell its founder") from None
        if (schema_digest(layout.schema), elements(layout.schema)) != (model.schema_digest, model.parameters):
            raise ModelError("the run's list of tensors contradicts its charter: tell its founder")
        return layout

    def files(self) -> dict[str, bytes]:
        return {_SHARED_NAME: msgspec.json.encode(self.shared, order="sorted"), _CONSTANTS_NAME: save(self.constants)}

    @property
    def schema(self) -> Schema:
        return tuple(sorted((schema_key(name), entry.shape) for name, entry in self.shared.items()))

    @property
    def statistics(self) -> int:
        """Elements of all running statistics."""
        return sum(math.prod(entry.shape) for name, entry in self.shared.items() if is_statistic(name))


def is_statistic(name: str) -> bool:
    """By the names of torch's normalisation layers: a file does not say which of its tensors are buffers."""
    return name.rpartition(".")[2] in (_MEAN, _VARIANCE)


def schema_key(name: str) -> str:
    """A tensor's name in the schema, whose order is that of the vector."""
    return _FRONT + name if is_statistic(name) else name


def to_vector_form(name: str, tensor: Tensor) -> Tensor:
    """A tensor's values as the vector holds them."""
    if not is_statistic(name):
        return tensor
    return _SCALE * (tensor.float().sqrt() if name.endswith(_VARIANCE) else tensor.float())


def from_vector_form(name: str, values: Tensor) -> Tensor:
    """The inverse of `to_vector_form`."""
    if not is_statistic(name):
        return values
    return (values / _SCALE).square() if name.endswith(_VARIANCE) else values / _SCALE
