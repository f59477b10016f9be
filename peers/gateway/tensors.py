"""Maps between the run's flat vector and the named tensors of a Hugging Face checkpoint, which are all a job knows.

The *job* is a cluster's training job, and an *order* is the gateway's instruction to it (`contract.py`). A round
exchanges one *fragment* of the vector, whose borders need not be those of tensors, whereas an order names whole rows of
tensors. This module finds the rows that hold a fragment.
"""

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
class TensorRows:
    """A range of rows of one tensor. A scalar has one row."""

    name: str
    whole_shape: tuple[int, ...]
    offset: int
    """The offset of the whole tensor in the vector."""
    start: int
    stop: int

    @classmethod
    def all_of(cls, name: str, shape: tuple[int, ...], offset: int = 0) -> Self:
        """Return all rows of a tensor."""
        return cls(name, tuple(shape), offset, 0, shape[0] if shape else 1)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of these rows."""
        return self.stop - self.start, *self.whole_shape[1:]

    @property
    def width(self) -> int:
        """The number of elements in a row."""
        return math.prod(self.whole_shape[1:])

    @property
    def in_vector(self) -> slice:
        """The part of the run's vector that holds these rows."""
        return slice(self.offset + self.start * self.width, self.offset + self.stop * self.width)


class Piece(NamedTuple):
    """The same elements as slices of the run's vector, of a fragment's own vector, and of some flattened rows."""

    in_vector: slice
    in_fragment: slice
    in_rows: slice


@dataclass(frozen=True)
class CheckpointTensors:
    """All tensors that a job must hold, under their names in the checkpoint."""

    shared: list[TensorRows]
    """The tensors of the run's vector, in its order."""
    fixed: Mapping[str, Tensor]
    """The buffers outside the vector, with the run's values."""

    @classmethod
    def of_model(cls, model: Any) -> Self:
        """Return the tensors of a weightless `transformers` model. Raises ModelError if saving reorders elements."""
        # Replace each parameter by a view of one vector without memory. The library then renames and splits those
        # views, so each result knows its own offset in the vector.
        spans = {id(span.whole): span for span in tensor_spans(named_parameters(model))}
        vector_N = torch.empty(max(span.stop for span in spans.values()), device="meta")
        views: dict[str, Tensor] = {}
        for name, tensor in saved_tensors(model).items():
            span = spans.get(id(tensor))
            views[name] = tensor if span is None else vector_N[span.start : span.stop].view(tensor.shape)
        with _WithoutCopies():
            converted: dict[str, Tensor] = revert_weight_conversion(model, views)

        shared: list[TensorRows] = []
        fixed: dict[str, Tensor] = {}
        for name, tensor in converted.items():
            if not tensor.numel():
                continue
            if not tensor.is_meta:
                fixed[name] = tensor
                continue
            is_view_of_vector = tensor.untyped_storage().nbytes() == vector_N.nbytes
            if not is_view_of_vector or not tensor.is_contiguous():
                raise ModelError(
                    f"a gateway cannot serve this architecture, because transformers reorders {name} when it saves: "
                    "join without --cluster"
                )
            shared.append(TensorRows.all_of(name, tensor.shape, int(tensor.storage_offset())))
        return cls(sorted(shared, key=lambda rows: rows.offset), fixed)

    @classmethod
    def of_layout(cls, layout: Layout) -> Self:
        """Return the tensors of a custom model, of which the run knows only the names and shapes."""
        shared: list[TensorRows] = []
        offset = 0
        for name in sorted(layout.shared, key=schema_key):
            shape = layout.shared[name].shape
            if math.prod(shape):
                shared.append(TensorRows.all_of(name, shape, offset))
                offset = shared[-1].in_vector.stop
        return cls(shared, layout.constants)

    @property
    def fixed_rows(self) -> list[TensorRows]:
        """All rows of the fixed tensors."""
        return [TensorRows.all_of(name, tensor.shape) for name, tensor in self.fixed.items()]

    def in_batches(self, max_elements: int) -> Iterator[list[TensorRows]]:
        """Yield the whole vector in batches of at most `max_elements`, or of one row if that is larger."""
        batch: list[TensorRows] = []
        batch_elements = 0
        for tensor in self.shared:
            rows_at_once = max(1, max_elements // tensor.width)
            for start in range(0, tensor.stop, rows_at_once):
                rows = replace(tensor, start=start, stop=min(tensor.stop, start + rows_at_once))
                elements = math.prod(rows.shape)
                if batch and batch_elements + elements > max_elements:
                    yield batch
                    batch = []
                    batch_elements = 0
                batch.append(rows)
                batch_elements += elements
        yield batch

    def of_fragment(self, fragments: Fragments, fragment: int) -> dict[TensorRows, list[Piece]]:
        """Return the smallest range of rows of each tensor that holds its part of a fragment, with that part."""
        pieces: dict[TensorRows, list[Piece]] = {}
        for tensor, parts in self._split_by_tensor(fragments, fragment).items():
            first_element = parts[0][0].start - tensor.offset
            last_element = parts[-1][0].stop - 1 - tensor.offset
            rows = replace(tensor, start=first_element // tensor.width, stop=last_element // tensor.width + 1)
            pieces[rows] = [
                Piece(in_vector, in_fragment, _shift(in_vector, -rows.in_vector.start))
                for in_vector, in_fragment in parts
            ]
        return pieces

    def _split_by_tensor(self, fragments: Fragments, fragment: int) -> dict[TensorRows, list[tuple[slice, slice]]]:
        """Cut a fragment at the tensors' borders. Each part is given as slices of the vector and of the fragment."""
        parts: dict[TensorRows, list[tuple[slice, slice]]] = {}
        for in_vector, in_fragment in fragments.chunk_slices(fragment):
            start = in_vector.start
            while start < in_vector.stop:
                tensor = self.shared[bisect_right(self.shared, start, key=lambda rows: rows.offset) - 1]
                part = slice(start, min(in_vector.stop, tensor.in_vector.stop))
                parts.setdefault(tensor, []).append((part, _shift(part, in_fragment.start - in_vector.start)))
                start = part.stop
        return parts


def _shift(part: slice, distance: int) -> slice:
    return slice(part.start + distance, part.stop + distance)


class _WithoutCopies(TorchFunctionMode):
    """Turns `Tensor.contiguous` into the identity, so that a view stays a view."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.contiguous:
            return args[0]
        return func(*args, **(kwargs or {}))
