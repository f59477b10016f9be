"""Copies between a module's named parameters and one flat float32 vector.

Parameters are ordered by name, so the order follows from the schema alone.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from swarm.errors import ModelError
from swarm.vector import corrected
from swarm.vector.grid import Readable, Vector, Writable

Schema = tuple[tuple[str, tuple[int, ...]], ...]
"""(name, shape) of every parameter, sorted by name."""
_PIECE_ELEMENTS = 2**20
_CPU_PIECE_ELEMENTS = 2**17
"""Such a piece stays in the processor's cache. An accelerator wants few transfers instead."""
_WINDOW_ELEMENTS = 2**23
PIECE_ELEMENTS = 2**24
"""64 MiB in float32."""

Pairs = Iterable[tuple[Tensor, Tensor]]
"""Tensors on a device, each with its float32 place in ordinary memory, of the same number of elements."""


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
class TensorSpan:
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

    @property
    def is_corrected(self) -> bool:
        """Whether the tensor has a correction now (`swarm.vector.corrected`)."""
        return corrected.correction_of(self.whole) is not None

    @property
    def tensors(self) -> tuple[torch.Tensor, ...]:
        """The local data, and its correction if it has one."""
        correction = corrected.correction_of(self.whole)
        return (self.tensor,) if correction is None else (self.tensor, correction)

    def round_values(self, values_n: Vector) -> Vector:
        """Float32 values as this tensor would hold them."""
        if self.is_corrected:
            return corrected.rounded(values_n)
        dtype = self.whole.dtype
        return values_n if dtype.itemsize >= 4 else _as_tensor(values_n).to(dtype).float().numpy()

    def pieces(self, chunk_elements: int = _PIECE_ELEMENTS) -> Iterator["TensorPiece"]:
        """Small pieces, none of which crosses the end of a chunk. A tensor that is not contiguous is one piece."""
        start, tensor = self.start, self.tensor
        most = _CPU_PIECE_ELEMENTS if tensor.device.type == "cpu" else _PIECE_ELEMENTS
        while start < self.stop:
            chunk_end = (start // chunk_elements + 1) * chunk_elements
            stop = min(self.stop, chunk_end, start + most) if tensor.is_contiguous() else self.stop
            yield TensorPiece(self, slice(start, stop))
            start = stop


class TensorPiece(NamedTuple):
    """Some neighbouring elements of a tensor."""

    place: TensorSpan
    in_vector: slice
    """In the flat vector."""

    @property
    def size(self) -> int:
        return self.in_vector.stop - self.in_vector.start

    @property
    def in_tensor(self) -> slice:
        """In the flattened tensor."""
        return slice(self.in_vector.start - self.place.start, self.in_vector.stop - self.place.start)

    @property
    def tensor(self) -> torch.Tensor:
        """A view of the elements; flat, if the tensor is contiguous."""
        tensor = self.place.tensor
        return tensor.view(-1)[self.in_tensor] if tensor.is_contiguous() else tensor


def tensor_spans(named: Mapping[str, torch.Tensor]) -> list[TensorSpan]:
    """Places of tensors in the flat vector, in order of their names.

    For a tensor that several processes share (FSDP's DTensors), this is the process's own shard, if it has one.

    Raises:
        ModelError: a tensor is cut so that its shards do not lie in one piece.
    """
    found: list[TensorSpan] = []
    start = 0
    for name in sorted(named):
        whole = named[name]
        first, stop = _rows(name, whole) if hasattr(whole, "to_local") else (0, whole.numel())
        if stop > first:
            found.append(TensorSpan(name, whole, start + first, start + stop))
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
    read_spans(tensor_spans(named), out_N)


def scatter(vector_N: Readable, named: Mapping[str, torch.Tensor]) -> None:
    """Copies the vector into tensors of any device and floating dtype, in place and outside of autograd.

    Raises:
        ValueError: their elements do not add up to N; nothing is copied then.
    """
    check_length(named, vector_N)
    write_spans(vector_N, tensor_spans(named))


def read_spans(from_places: Iterable[TensorSpan], out_N: Writable) -> None:
    """Copies tensors to their places in `out_N`."""
    for piece, values_n in read_pieces(piece for place in from_places for piece in place.pieces()):
        out_N[piece.in_vector] = values_n


def write_spans(vector_N: Readable, into_places: Iterable[TensorSpan]) -> None:
    """Copies the vector's elements at these places into their tensors."""
    write_pieces((piece, vector_N[piece.in_vector]) for place in into_places for piece in place.pieces())


def read_pieces(pieces: Iterable[TensorPiece]) -> Iterator[tuple[TensorPiece, Vector]]:
    """Each piece with its values, float32 [n]. They may be a view of the tensor."""
    for window in _windows(pieces):
        travelling = {number: torch.empty(piece.size) for number, piece in enumerate(window) if _travels(piece.place)}
        download(((window[number].tensor, here) for number, here in travelling.items()), _PIECE_ELEMENTS)
        for number, piece in enumerate(window):
            if piece.place.is_corrected:
                found = corrected.values(piece.place.whole, piece.in_tensor)
            else:
                found = travelling.get(number, piece.tensor)
            yield piece, found.to("cpu").float().reshape(-1).numpy()


def write_pieces(pieces: Iterable[tuple[TensorPiece, Vector]]) -> None:
    """Sets pieces to their values, float32 [n], outside of autograd."""

    def travelling() -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for piece, values_n in pieces:
            source = _as_tensor(values_n)
            if piece.place.is_corrected:
                corrected.assign(piece.place.whole, source, piece.in_tensor)
            elif _travels(piece.place):
                yield piece.tensor, source
            else:
                piece.tensor.copy_(source.view(piece.tensor.shape))

    upload(travelling(), _PIECE_ELEMENTS)


def _windows(pieces: Iterable[TensorPiece]) -> Iterator[list[TensorPiece]]:
    """Groups of pieces that are fetched from a device together."""
    window: list[TensorPiece] = []
    elements = 0
    for piece in pieces:
        window.append(piece)
        if (elements := elements + piece.size) >= _WINDOW_ELEMENTS:
            yield window
            window, elements = [], 0
    yield window


def _as_tensor(values_n: Vector) -> torch.Tensor:
    # torch has no read-only tensors, and warns if it gets such memory
    return torch.from_numpy(values_n if values_n.flags.writeable else values_n.copy())


def _travels(place: TensorSpan) -> bool:
    """Whether a float32 tensor lies on an accelerator, in one piece. Other types would be converted in its memory."""
    tensor = place.tensor
    return tensor.device.type != "cpu" and tensor.is_contiguous() and tensor.dtype == torch.float32


def check_length(named: Mapping[str, torch.Tensor], vector_N: Readable) -> None:
    """Raises ValueError unless the vector has as many elements as the tensors together."""
    due = sum(tensor.numel() for tensor in named.values())
    if vector_N.size != due or vector_N[:0].ndim != 1:
        raise ValueError(f"the parameters have {due} elements, the vector has {vector_N.size}")


def download(pairs: Pairs, piece_elements: int = PIECE_ELEMENTS) -> None:
    """Copies from an accelerator to ordinary memory in pieces, so that transfers and copies in memory overlap.

    An accelerator reads and writes pinned memory by itself. Vectors lie in shared memory, which is not pinned, so each
    piece goes through one of two pinned buffers. If memory cannot be pinned, nothing overlaps.
    """
    for there, here, buffer in _buffered(pairs, piece_elements):
        buffer.elements[: len(there)].copy_(there, non_blocking=True)
        buffer.sent(here)


def upload(pairs: Pairs, piece_elements: int = PIECE_ELEMENTS) -> None:
    for there, here, buffer in _buffered(pairs, piece_elements):
        buffer.elements[: len(here)].copy_(here)
        there.copy_(buffer.elements[: len(here)], non_blocking=True)
        buffer.sent(None)


class _Buffer:
    """Holds one piece while it travels."""

    def __init__(self, device: torch.device, elements: int) -> None:
        self._event: Any = None if device.type == "cpu" else torch.Event(device.type)
        self._goes_to: Tensor | None = None
        try:
            self.elements = torch.empty(elements, pin_memory=device.type not in ("cpu", "mps"))
        except RuntimeError:
            self.elements = torch.empty(elements)

    def sent(self, goes_to: Tensor | None) -> None:
        """Notes that a copy has started. `empty` will copy the arriving elements to `goes_to`."""
        self._goes_to = goes_to
        if self._event is not None:
            self._event.record()

    def empty(self) -> None:
        """Waits for the running copy, and moves a downloaded piece to its place."""
        if self._event is not None:
            self._event.synchronize()
        if self._goes_to is not None:
            self._goes_to.copy_(self.elements[: len(self._goes_to)])
            self._goes_to = None


def _buffered(pairs: Pairs, piece_elements: int) -> Iterator[tuple[Tensor, Tensor, _Buffer]]:
    """Flat pieces of both tensors, each with an empty buffer. Ends when the last copy has arrived."""
    buffers: list[_Buffer] = []
    for pair in pairs:
        # Tensors on the device are contiguous, so their pieces are views.
        for there, here in zip(*(whole.view(-1).split(piece_elements) for whole in pair), strict=True):
            buffers = buffers or [_Buffer(there.device, piece_elements) for _ in range(2)]
            buffers[0].empty()
            yield there, here, buffers[0]
            buffers.reverse()
    for buffer in buffers:
        buffer.empty()
