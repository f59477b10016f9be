"""Copies between a module's named parameters and one flat float32 vector.

Parameters are ordered by name, so the order follows from the schema alone.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from swarm.errors import ModelError
from swarm.vector import staged
from swarm.vector.grid import Vector

Schema = tuple[tuple[str, tuple[int, ...]], ...]
"""(name, shape) of every parameter, sorted by name."""


def named_parameters(module: nn.Module) -> dict[str, torch.Tensor]:
    """A module's floating-point parameters, sorted by name; a tied one appears once, under its first name."""
    return {
        name: parameter
        for name, parameter in sorted(module.named_parameters(), key=lambda item: item[0])
        if parameter.is_floating_point()
    }


def trained_parameters(module: nn.Module) -> dict[str, torch.Tensor]:
    """Those of `named_parameters` that are not frozen."""
    return {name: parameter for name, parameter in named_parameters(module).items() if parameter.requires_grad}


def schema(parameters: Iterable[tuple[str, torch.Tensor]]) -> Schema:
    """The names and shapes of some parameters, sorted by name.

    Raises:
        ValueError: a name occurs twice.
    """
    entries = sorted((name, tuple(tensor.shape)) for name, tensor in parameters)
    names = [name for name, _ in entries]
    if len(set(names)) != len(names):
        raise ValueError("two parameters have the same name")
    return tuple(entries)


def schema_digest(schema: Schema) -> str:
    """Hex SHA-256 over the schema as canonical JSON: [["name",[rows,columns]],...]."""
    text = json.dumps(schema, ensure_ascii=False, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def elements(schema: Schema) -> int:
    """Length of the flat vector."""
    return sum(math.prod(shape) for _, shape in schema)


@dataclass(frozen=True)
class Place:
    """A tensor, or this process's shard of a DTensor, and where its elements lie in the flat vector."""

    name: str
    whole: torch.Tensor
    start: int
    stop: int

    @property
    def is_shard(self) -> bool:
        return hasattr(self.whole, "to_local")

    @property
    def tensor(self) -> torch.Tensor:
        """The local data now. Read it anew each time: moving a module to another device replaces its memory."""
        whole: Any = self.whole.detach()
        return whole.to_local() if self.is_shard else whole


def places(named: Mapping[str, torch.Tensor]) -> list[Place]:
    """Places of tensors in the flat vector, in order of their names.

    For a tensor that several processes share (FSDP's DTensors), this is the process's own shard, if it has one.

    Raises:
        ModelError: a tensor is cut so that its shards do not lie in one piece.
    """
    found: list[Place] = []
    start = 0
    for name in sorted(named):
        whole = named[name]
        first, stop = _rows(name, whole) if hasattr(whole, "to_local") else (0, whole.numel())
        if stop > first:
            found.append(Place(name, whole, start + first, start + stop))
        start += whole.numel()
    return found


def _rows(name: str, whole: Any) -> tuple[int, int]:
    """Start and stop of this process's elements in a flattened DTensor."""
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    shape, offsets = compute_local_shape_and_global_offset(whole.shape, whole.device_mesh, whole.placements)
    if tuple(shape[1:]) != tuple(whole.shape[1:]):
        raise ModelError(f"{name} is cut across its rows: cut it along its first dimension, as fully_shard does")
    first = offsets[0] * math.prod(whole.shape[1:]) if offsets else 0
    return first, first + math.prod(shape)


def gather(named: Mapping[str, torch.Tensor], out_N: Vector) -> None:
    """Copies tensors of any device and floating dtype into `out_N`, in order of their names.

    Raises:
        ValueError: their elements do not add up to N; nothing is copied then.
    """
    check_length(named, out_N)
    take(places(named), out_N)


def scatter(vector_N: Vector, named: Mapping[str, torch.Tensor]) -> None:
    """Copies the vector into tensors of any device and floating dtype, in place and outside of autograd.

    Raises:
        ValueError: their elements do not add up to N; nothing is copied then.
    """
    check_length(named, vector_N)
    put(vector_N, places(named))


def take(from_places: Iterable[Place], out_N: Vector) -> None:
    """Copies tensors to their places in `out_N`."""
    travelling: list[tuple[torch.Tensor, torch.Tensor]] = []
    for place in from_places:
        here = torch.from_numpy(out_N[place.start : place.stop]).view(place.tensor.shape)
        if _travels(place.tensor):
            travelling.append((place.tensor, here))
        else:
            here.copy_(place.tensor)
    staged.download(travelling)


def put(vector_N: Vector, into_places: Iterable[Place]) -> None:
    """Copies the vector's elements at these places into their tensors."""
    travelling: list[tuple[torch.Tensor, torch.Tensor]] = []
    with torch.no_grad():
        for place in into_places:
            piece = vector_N[place.start : place.stop]
            # torch has no read-only tensors, and warns if it gets such memory
            source = torch.from_numpy(piece if piece.flags.writeable else piece.copy()).view(place.tensor.shape)
            if _travels(place.tensor):
                travelling.append((place.tensor, source))
            else:
                place.tensor.copy_(source)
        staged.upload(travelling)


def _travels(tensor: torch.Tensor) -> bool:
    """Whether a tensor lies on an accelerator, in one piece."""
    return tensor.device.type != "cpu" and tensor.is_contiguous()


def check_length(named: Mapping[str, torch.Tensor], vector_N: Vector) -> None:
    """Raises ValueError unless the vector has as many elements as the tensors together."""
    due = sum(tensor.numel() for tensor in named.values())
    if vector_N.shape != (due,):
        raise ValueError(f"the parameters have {due} elements, the vector has shape {vector_N.shape}")
