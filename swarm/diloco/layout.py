"""Describes which tensors of a custom model form the run's flat vector of shared values, and in which form.

This applies to runs that were founded from a safetensors file, whose charters set `model.named_tensors`. The names,
shapes and dtypes of the file's tensors reach every peer together with the model's other files. There are three kinds:

    running statistics   (of batch norm) are at the front, scaled down, with each variance stored as its square root
    other floats         follow unchanged: parameters, and buffers such as the bias of a mixture-of-experts router
    constants            are not in the vector: integers, and masks that hold minus infinity

The quantiser gives each block of neighbouring values one scale, so they should be of similar size. The square root of a
variance has the same unit as the mean beside it. Its square is also never negative, whatever the outer step and the
rounding do to it. Statistics are recognised by the names `running_mean` and `running_var`, so a variance with another
name can become negative. Averaged variances ignore the differences between the peers' means.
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

_SHARED_FILE = "tensors.json"
_CONSTANTS_FILE = "constants.safetensors"
_MEAN = "running_mean"
_VARIANCE = "running_var"
_FRONT_PREFIX = "\0"
"""A prefix that sorts before every name."""
_STATISTICS_SCALE = 1 / 16
"""Statistics move by whole units in a round, but the limits on updates assume weights, which move by hundredths."""

Float = Literal["float64", "float32", "bfloat16", "float16"]


class Entry(msgspec.Struct, frozen=True):
    """The dtype and shape of one shared tensor."""

    dtype: Float
    shape: tuple[Annotated[int, msgspec.Meta(ge=0, lt=2**62)], ...]


@dataclass(frozen=True)
class Layout:
    """The tensors of the founder's file, by name."""

    shared: Mapping[str, Entry]
    """The tensors that are in the vector."""
    constants: dict[str, Tensor]
    """The other tensors, with their values."""

    @classmethod
    def read(cls, files: Path, model: Model) -> Self:
        """Read the layout from the verified folder of a model's files.

        Raises:
            ModelError: The files are malformed or contradict the charter. Their founder may be a stranger.
        """
        try:
            shared = msgspec.json.decode((files / _SHARED_FILE).read_bytes(), type=dict[str, Entry])
            layout = cls(shared, load_file(files / _CONSTANTS_FILE))
        except (OSError, msgspec.DecodeError, RecursionError, SafetensorError) as error:
            raise ModelError(f"the run's list of tensors is damaged ({first_line(error)}): tell its founder") from None
        if schema_digest(layout.schema) != model.schema_digest or elements(layout.schema) != model.parameters:
            raise ModelError("the run's list of tensors contradicts its charter: tell its founder")
        return layout

    def files(self) -> dict[str, bytes]:
        """Return the contents of the files that `read` expects, by name."""
        return {_SHARED_FILE: msgspec.json.encode(self.shared, order="sorted"), _CONSTANTS_FILE: save(self.constants)}

    @property
    def schema(self) -> Schema:
        """The keys and shapes of the shared tensors, in the order of the vector."""
        return tuple(sorted((schema_key(name), entry.shape) for name, entry in self.shared.items()))

    @property
    def statistics(self) -> int:
        """The number of elements in all running statistics."""
        return sum(math.prod(entry.shape) for name, entry in self.shared.items() if is_statistic(name))


def is_statistic(name: str) -> bool:
    """Return whether a tensor is a running statistic, judging by its name, since a file does not mark buffers."""
    return name.rpartition(".")[2] in (_MEAN, _VARIANCE)


def schema_key(name: str) -> str:
    """Return a tensor's key in the schema. The vector is sorted by these keys, which puts the statistics first."""
    return _FRONT_PREFIX + name if is_statistic(name) else name


def to_vector_form(name: str, tensor: Tensor) -> Tensor:
    """Return a tensor's values in the form in which the vector holds them."""
    if not is_statistic(name):
        return tensor
    values = tensor.float()
    if name.endswith(_VARIANCE):
        values = values.sqrt()
    return _STATISTICS_SCALE * values


def from_vector_form(name: str, values: Tensor) -> Tensor:
    """Return a tensor's values from their form in the vector. This is the inverse of `to_vector_form`."""
    if not is_statistic(name):
        return values
    unscaled = values / _STATISTICS_SCALE
    return unscaled.square() if name.endswith(_VARIANCE) else unscaled
