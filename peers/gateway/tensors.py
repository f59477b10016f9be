"""Finds the tensors of a Hugging Face checkpoint in the run's vector, and the rows of them that hold a fragment."""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from transformers.core_model_loading import revert_weight_conversion

from peers.models.shard_writer import saved_tensors
from swarm.diloco.layout import Layout, schema_key
from swarm.errors import ModelError
from swarm.vector.flatten import named_parameters, tensor_spans
from swarm.vector.grid import Fragments


@dataclass(frozen=True)
class Rows:
    """Neighbouring rows of a tensor. A scalar has one."""

    name: str
    whole_shape: tuple[int, ...]
    offset: int
    """Of the whole tensor in the vector."""
    start: int
    stop: int

    @classmethod
    def all_of(cls, name: str, shape: tuple[int, ...], offset: int = 0) -> Self:
        return cls(name, tuple(shape), offset, 0, shape[0] if shape else 1)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.stop - self.start, *self.whole_shape[1:]

    @property
    def width(self) -> int:
        return math.prod(self.whole_shape[1:])

    @property
    def there(self) -> slice:
        """In the vector."""
        return slice(self.offset + self.start * self.width, self.offset + self.stop * self.width)


class Piece(NamedTuple):
    """The same elements in the vector, in a fragment's own vector, and in some flattened rows."""

    there: slice
    here: slice
    inside: slice


@dataclass(frozen=True)
class CheckpointTensors:
    """All tensors that a job must hold."""

    shared: list[Rows]
    """In the vector's order."""
    fixed: Mapping[str, Tensor]
    """Buffers outside the vector, with the run's values."""

    @classmethod
    def of_model(cls, model: Any) -> Self:
        """Of a weightless model of `transformers`. Raises ModelError if its checkpoint reorders elements."""
        at = {id(place.whole): place for place in tensor_spans(named_parameters(model))}
        vector_N = torch.empty(max(place.stop for place in at.values()), device="meta")
        views = {
            name: vector_N[place.start : place.stop].view(each.shape) if (place := at.get(id(each))) else each
            for name, each in saved_tensors(model).items()
        }
        # The library renames and splits views of a vector without memory, so each result knows its own offset.
        with _WithoutCopies():
            converted: dict[str, Tensor] = revert_weight_conversion(model, views)
        shared = {name: each for name, each in converted.items() if each.is_meta and each.numel()}
        for name, each in shared.items():
            if each.untyped_storage().nbytes() != vector_N.nbytes or not each.is_contiguous():
                raise ModelError(
                    f"a gateway cannot serve this architecture, because transformers reorders {name} when it saves: "
                    "join without --cluster"
                )
        rows = (Rows.all_of(name, each.shape, int(each.storage_offset())) for name, each in shared.items())
        fixed = {name: each for name, each in converted.items() if not each.is_meta and each.numel()}
        return cls(sorted(rows, key=lambda each: each.offset), fixed)

    @classmethod
    def of_layout(cls, layout: Layout) -> Self:
        """Of the members' own model."""
        shared, offset = list[Rows](), 0
        for name in sorted(layout.shared, key=schema_key):
            if math.prod(shape := layout.shared[name].shape):
                shared.append(Rows.all_of(name, shape, offset))
                offset = shared[-1].there.stop
        return cls(shared, layout.constants)

    @property
    def fixed_rows(self) -> list[Rows]:
        return [Rows.all_of(name, each.shape) for name, each in self.fixed.items()]

    def in_batches(self, most_elements: int) -> Iterator[list[Rows]]:
        """The whole vector, in batches of at most so many elements, or of one row."""
        batch, left = list[Rows](), most_elements
        for whole in self.shared:
            at_once = max(1, most_elements // whole.width)
            for start in range(0, whole.stop, at_once):
                rows = replace(whole, start=start, stop=min(whole.stop, start + at_once))
                if batch and math.prod(rows.shape) > left:
                    yield batch
                    batch, left = [], most_elements
                batch.append(rows)
                left -= math.prod(rows.shape)
        yield batch

    def of_fragment(self, fragments: Fragments, fragment: int) -> dict[Rows, list[Piece]]:
        """The fewest neighbouring rows of each tensor that hold its part of a fragment."""
        spans: dict[Rows, list[tuple[int, int, int]]] = {}
        for there, here in fragments.places(fragment):
            start = there.start
            while start < there.stop:
                whole = self.shared[bisect_right(self.shared, start, key=lambda each: each.offset) - 1]
                stop = min(there.stop, whole.there.stop)
                spans.setdefault(whole, []).append((start, stop, there.start - here.start))
                start = stop
        found: dict[Rows, list[Piece]] = {}
        for whole, own in spans.items():
            first, last = own[0][0] - whole.offset, own[-1][1] - 1 - whole.offset
            rows = replace(whole, start=first // whole.width, stop=last // whole.width + 1)
            found[rows] = [
                Piece(*(slice(start - by, stop - by) for by in (0, shift, rows.there.start)))
                for start, stop, shift in own
            ]
        return found


class _WithoutCopies(TorchFunctionMode):
    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0] if func is Tensor.contiguous else func(*args, **kwargs or {})
