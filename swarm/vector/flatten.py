"""Copies values between a module's named parameters and the flat float32 vector that a run averages.

The vector holds the parameters in the order of their names, so its layout follows from the *schema*, their names and
shapes, alone. A `TensorSpan` links one tensor to its range in the vector. Copies proceed in small `TensorPiece`s, so
that neither the device nor the host needs memory for a second copy of a tensor, whatever its device and dtype.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from swarm.errors import ModelError
from swarm.vector import corrected
from swarm.vector.grid import Readable, Vector, Writable
from swarm.vector.staging import download, upload

Schema = tuple[tuple[str, tuple[int, ...]], ...]
"""The name and shape of every parameter, sorted by name."""

# On a CPU, a piece should stay in the cache. An accelerator prefers few, larger transfers.
_CPU_PIECE_ELEMENTS = 2**17
_DEVICE_PIECE_ELEMENTS = 2**20
_BATCH_ELEMENTS = 2**23
"""Pieces are downloaded from a device in batches of about this size."""


def named_parameters(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return a module's floating-point parameters, sorted by name. A tied one appears only under its first name."""
    by_name = sorted(module.named_parameters(), key=lambda item: item[0])
    return {name: parameter for name, parameter in by_name if parameter.is_floating_point()}


def trained_parameters(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the `named_parameters` that are not frozen."""
    return {name: parameter for name, parameter in named_parameters(module).items() if parameter.requires_grad}


def schema(parameters: Iterable[tuple[str, torch.Tensor]]) -> Schema:
    """Return the names and shapes of some parameters, sorted by name.

    Raises:
        ValueError: A name occurs twice.
    """
    entries = sorted((name, tuple(tensor.shape)) for name, tensor in parameters)
    names = [name for name, _ in entries]
    if len(set(names)) != len(names):
        raise ValueError("two parameters have the same name")
    return tuple(entries)


def schema_digest(schema: Schema) -> str:
    """Return the hex SHA-256 of a schema as canonical JSON, which looks like `[["name",[rows,columns]],...]`."""
    text = json.dumps(schema, ensure_ascii=False, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def elements(schema: Schema) -> int:
    """Return the length of the flat vector for a schema."""
    return sum(math.prod(shape) for _, shape in schema)


def check_length(named: Mapping[str, torch.Tensor], vector_N: Readable) -> None:
    """Check that a vector is flat and has as many elements as these tensors, and raise ValueError otherwise."""
    expected = sum(tensor.numel() for tensor in named.values())
    if vector_N.size != expected or vector_N[:0].ndim != 1:
        raise ValueError(f"the parameters have {expected} elements, the vector has {vector_N.size}")


@dataclass(frozen=True)
class TensorSpan:
    """A tensor, or this process's shard of a DTensor, together with the range that it occupies in the flat vector."""

    name: str
    whole: torch.Tensor
    """The parameter itself, which may be a DTensor."""
    start: int
    stop: int

    @property
    def is_shard(self) -> bool:
        """Whether the tensor is a DTensor, of which this process holds only a shard."""
        return hasattr(self.whole, "to_local")

    @property
    def tensor(self) -> torch.Tensor:
        """The local data. Do not cache it, because moving a module to another device replaces its memory."""
        whole: Any = self.whole.detach()
        return whole.to_local() if self.is_shard else whole

    @property
    def is_corrected(self) -> bool:
        """Whether the tensor currently has a correction byte for each weight (`swarm.vector.corrected`)."""
        return corrected.correction_of(self.whole) is not None

    @property
    def tensors(self) -> tuple[torch.Tensor, ...]:
        """The local data, followed by its correction if it has one."""
        correction = corrected.correction_of(self.whole)
        return (self.tensor,) if correction is None else (self.tensor, correction)

    def round_values(self, values_n: Vector) -> Vector:
        """Return float32 values rounded to this tensor's precision, without a copy if that is float32 or better."""
        if self.is_corrected:
            return corrected.rounded(values_n)
        if self.whole.dtype.itemsize >= 4:
            return values_n
        return _as_tensor(values_n).to(self.whole.dtype).float().numpy()

    def pieces(self, chunk_elements: int = _DEVICE_PIECE_ELEMENTS) -> Iterator[TensorPiece]:
        """Cut the span into small pieces that cross no chunk boundary. A non-contiguous tensor is a single piece."""
        tensor = self.tensor
        max_elements = _CPU_PIECE_ELEMENTS if tensor.device.type == "cpu" else _DEVICE_PIECE_ELEMENTS
        start = self.start
        while start < self.stop:
            chunk_end = (start // chunk_elements + 1) * chunk_elements
            stop = min(self.stop, chunk_end, start + max_elements) if tensor.is_contiguous() else self.stop
            yield TensorPiece(self, slice(start, stop))
            start = stop


class TensorPiece(NamedTuple):
    """A run of consecutive elements of one tensor."""

    span: TensorSpan
    in_vector: slice
    """The position of the elements in the flat vector."""

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.in_vector.stop - self.in_vector.start

    @property
    def in_tensor(self) -> slice:
        """The position of the elements in the flattened tensor."""
        return slice(self.in_vector.start - self.span.start, self.in_vector.stop - self.span.start)

    @property
    def tensor(self) -> torch.Tensor:
        """A view of the elements, which is flat if the tensor is contiguous."""
        tensor = self.span.tensor
        return tensor.view(-1)[self.in_tensor] if tensor.is_contiguous() else tensor


def tensor_spans(named: Mapping[str, torch.Tensor]) -> list[TensorSpan]:
    """Return the spans of some tensors in the flat vector, in the order of their names.

    For a tensor that is sharded over several processes, as by FSDP, the span covers only this process's shard. Tensors
    without any local elements are omitted.

    Raises:
        ModelError: A tensor is sharded in a way that does not give each process a contiguous range.
    """
    spans: list[TensorSpan] = []
    offset = 0
    for name in sorted(named):
        whole = named[name]
        start, stop = _local_range(name, whole)
        if stop > start:
            spans.append(TensorSpan(name, whole, offset + start, offset + stop))
        offset += whole.numel()
    return spans


def _local_range(name: str, whole: Any) -> tuple[int, int]:
    """Return the start and stop of this process's elements in a flattened tensor, which may be a DTensor."""
    if not hasattr(whole, "to_local"):
        return 0, whole.numel()
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    shape, offsets = compute_local_shape_and_global_offset(whole.shape, whole.device_mesh, whole.placements)
    if tuple(shape[1:]) != tuple(whole.shape[1:]):
        raise ModelError(f"{name} is cut across its rows: cut it along its first dimension, as fully_shard does")
    start = offsets[0] * math.prod(whole.shape[1:]) if offsets else 0
    return start, start + math.prod(shape)


# --- copying between tensors and the vector ---------------------------------------------------------------------------


def gather(named: Mapping[str, torch.Tensor], out_N: Vector) -> None:
    """Copy tensors of any device and floating dtype into `out_N`, in the order of their names.

    Raises:
        ValueError: The vector has the wrong length. Nothing has been copied.
    """
    check_length(named, out_N)
    read_spans(tensor_spans(named), out_N)


def scatter(vector_N: Readable, named: Mapping[str, torch.Tensor]) -> None:
    """Copy a vector into tensors of any device and floating dtype, in place and outside of autograd.

    Raises:
        ValueError: The vector has the wrong length. Nothing has been copied.
    """
    check_length(named, vector_N)
    write_spans(vector_N, tensor_spans(named))


def read_spans(spans: Iterable[TensorSpan], out_N: Writable) -> None:
    """Copy each span's tensor into its range of `out_N`."""
    for piece, values_n in read_pieces(_pieces_of(spans)):
        out_N[piece.in_vector] = values_n


def write_spans(vector_N: Readable, spans: Iterable[TensorSpan]) -> None:
    """Copy each span's range of the vector into its tensor."""
    write_pieces((piece, vector_N[piece.in_vector]) for piece in _pieces_of(spans))


def read_pieces(pieces: Iterable[TensorPiece]) -> Iterator[tuple[TensorPiece, Vector]]:
    """Yield each piece with its values in float32. The values may be a view of the tensor."""
    for batch in _batches(pieces):
        downloaded = {number: torch.empty(piece.size) for number, piece in enumerate(batch) if _is_staged(piece.span)}
        download(((batch[number].tensor, on_host) for number, on_host in downloaded.items()), _DEVICE_PIECE_ELEMENTS)
        for number, piece in enumerate(batch):
            if piece.span.is_corrected:
                values = corrected.values(piece.span.whole, piece.in_tensor)
            else:
                values = downloaded.get(number, piece.tensor)
            yield piece, values.to("cpu").float().reshape(-1).numpy()


def write_pieces(pieces: Iterable[tuple[TensorPiece, Vector]]) -> None:
    """Set each piece to its float32 values, outside of autograd."""

    def copy_or_stage() -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        # Yields the pieces that `upload` must transfer, and copies all others directly along the way.
        for piece, values_n in pieces:
            source = _as_tensor(values_n)
            if piece.span.is_corrected:
                corrected.assign(piece.span.whole, source, piece.in_tensor)
            elif _is_staged(piece.span):
                yield piece.tensor, source
            else:
                piece.tensor.copy_(source.view(piece.tensor.shape))

    upload(copy_or_stage(), _DEVICE_PIECE_ELEMENTS)


def _pieces_of(spans: Iterable[TensorSpan]) -> Iterator[TensorPiece]:
    for span in spans:
        yield from span.pieces()


def _batches(pieces: Iterable[TensorPiece]) -> Iterator[list[TensorPiece]]:
    """Group the pieces into batches that are downloaded from a device together."""
    batch: list[TensorPiece] = []
    batch_elements = 0
    for piece in pieces:
        batch.append(piece)
        batch_elements += piece.size
        if batch_elements >= _BATCH_ELEMENTS:
            yield batch
            batch = []
            batch_elements = 0
    yield batch


def _as_tensor(values_n: Vector) -> torch.Tensor:
    # Torch has no read-only tensors, and warns if it is given such memory.
    return torch.from_numpy(values_n if values_n.flags.writeable else values_n.copy())


def _is_staged(span: TensorSpan) -> bool:
    """Return whether a tensor's copies go through staging buffers, because it is contiguous float32 on an accelerator.

    Other dtypes do not, because they would be converted in the accelerator's memory.
    """
    tensor = span.tensor
    return tensor.device.type != "cpu" and tensor.is_contiguous() and tensor.dtype == torch.float32
