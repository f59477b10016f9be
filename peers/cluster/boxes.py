"""Finds a rank's part of a sharded tensor, and reads and writes such parts as safetensors files.

A *box* is a rectangular part of a tensor, given by its offsets and sizes. Each rank of a job holds one box of each
tensor, whereas the gateway asks for ranges of whole rows. `boxes_in` intersects the two.

A safetensors file has the size of its header in 8 bytes, a JSON header with each tensor's dtype, shape and range of
bytes, and then the data. This module implements that format itself, so that a site needs only torch.
"""

import json
import math
import mmap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, TensorProperties, TensorStorageMetadata
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.distributed.tensor import DTensor

RowRanges = dict[str, list[int]]
"""The start and the stop along the first dimension, by the tensor's name."""
_FLOATS = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
_INTEGERS = {"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8}
_DTYPES = _FLOATS | _INTEGERS | {"BOOL": torch.bool}
_HEADER_SIZE_BYTES = 8


def local_shard(tensor: Tensor) -> Tensor:
    """Return a view of this rank's shard of a tensor."""
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def box_of(tensor: Tensor) -> ChunkStorageMetadata:
    """Return the offsets and sizes of this rank's shard in the whole tensor. A scalar counts as one row."""
    if isinstance(tensor, DTensor) and tensor.ndim:
        (box,) = tensor.__create_chunk_list__()
        return box
    return ChunkStorageMetadata(torch.Size([0] * max(1, tensor.ndim)), torch.Size(tensor.shape or [1]))


def boxes_in(tensors: dict[str, Tensor], rows: RowRanges) -> Iterator[tuple[str, Tensor, Sequence[int]]]:
    """Yield this rank's parts of some rows, each as the name, a view of the shard, and its offsets within the rows."""
    for name, tensor in tensors.items():
        if name not in rows:
            continue
        shard = torch.atleast_1d(local_shard(tensor))
        if not shard.numel():
            continue

        # Describe the rows as the only chunk of a checkpoint, and let torch intersect it with this rank's box.
        start, stop = rows[name]
        row_shape = tensor.shape[1:]
        chunk = ChunkStorageMetadata(torch.Size([start] + [0] * len(row_shape)), torch.Size([stop - start, *row_shape]))
        stored = TensorStorageMetadata(TensorProperties(), torch.Size(tensor.shape or [1]), [chunk])
        for item in create_read_items_for_chunk_list(name, stored, [box_of(tensor)]):
            offsets_in_shard = item.dest_offsets
            offsets_in_rows = item.storage_offsets
            yield name, shard[box_slices(offsets_in_shard, item.lengths)], offsets_in_rows


def box_slices(offsets: Sequence[int], lengths: Sequence[int]) -> tuple[slice, ...]:
    """Return the index that selects a box with these offsets and lengths."""
    return tuple(slice(start, start + length) for start, length in zip(offsets, lengths, strict=True))


def encode_boxes(boxes: Sequence[tuple[str, Tensor, Sequence[int]]]) -> bytearray:
    """Encode the result of `boxes_in` as a file, as the Hugging Face writer of `torch.distributed.checkpoint` would."""
    sharding = json.dumps({name: {"saved_offsets": offsets} for name, _, offsets in boxes})
    fields: dict[str, Any] = {"__metadata__": {"format": "pt", "DCP_SHARDING_INFO": sharding}}
    dtype_names = {dtype: name for name, dtype in _DTYPES.items()}
    data_bytes = 0
    for name, box, _ in sorted(boxes, key=lambda entry: -entry[1].itemsize):  # widest first, so that all are aligned
        data_offsets = [data_bytes, data_bytes + box.nbytes]
        fields[name] = {"dtype": dtype_names[box.dtype], "shape": box.shape, "data_offsets": data_offsets}
        data_bytes += box.nbytes

    text = json.dumps(fields).encode()
    text += b" " * (-len(text) % _HEADER_SIZE_BYTES)
    header = len(text).to_bytes(_HEADER_SIZE_BYTES, "little") + text
    content = bytearray(len(header) + data_bytes)
    content[: len(header)] = header

    views = _tensor_views(content)
    for name, box, _ in boxes:
        views[name].copy_(box)
    return content


def map_safetensors(path: Path) -> dict[str, Tensor]:
    """Map a safetensors file, so that a rank reads only the pages of its boxes. Raises OSError or ValueError."""
    with path.open("rb") as file:
        try:
            return _tensor_views(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        except ValueError as error:
            raise ValueError(f"{path} is damaged: {error}") from None


def _tensor_views(content: bytearray | mmap.mmap) -> dict[str, Tensor]:
    """Return views of the tensors in a safetensors file. Raises ValueError if it is damaged.

    The format has no checksum, so damage shows only in tensors that do not cover the data exactly once.
    """
    header, data_offset = _parse_header(content)
    # Each extent is a tensor's (start, stop, name). In sorted order, the last one must stop where the data does.
    extents = sorted((*_byte_range(name, entry), name) for name, entry in header.items() if name != "__metadata__")
    data = torch.frombuffer(content, dtype=torch.uint8)[data_offset:]
    named_bytes = 0
    if extents:
        _, named_bytes, _ = extents[-1]
    if named_bytes != len(data):
        raise ValueError(f"it has {len(data)} bytes of data, and its header names {named_bytes}")

    views: dict[str, Tensor] = {}
    previous_stop = 0
    for start, stop, name in extents:
        if start != previous_stop:
            raise ValueError(f"{name} overlaps another tensor, or follows a gap")
        try:
            views[name] = data[start:stop].view(_DTYPES[header[name]["dtype"]]).view(header[name]["shape"])
        except RuntimeError as error:
            raise ValueError(f"{name} cannot be mapped: {error}") from None
        previous_stop = stop
    return views


def _parse_header(content: bytearray | mmap.mmap) -> tuple[dict[str, Any], int]:
    """Return a safetensors file's header, and the offset of the data after it."""
    data_offset = _HEADER_SIZE_BYTES + int.from_bytes(content[:_HEADER_SIZE_BYTES], "little")
    if data_offset > len(content):
        raise ValueError("it ends inside its header")
    try:
        header = json.loads(content[_HEADER_SIZE_BYTES:data_offset].decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"its header is no JSON: {error}") from None
    if not isinstance(header, dict):
        raise ValueError("its header is no JSON object")
    return header, data_offset


def _byte_range(name: str, entry: Any) -> tuple[int, int]:
    """Validate a tensor's entry in a header, and return the start and stop of its bytes."""
    match entry:
        case {"dtype": str(dtype), "shape": list(shape), "data_offsets": [start, stop]} if dtype in _DTYPES:
            # Slices and `view` would give a meaning to negative numbers.
            are_counts = all(type(value) is int and value >= 0 for value in (start, stop, *shape))
            # torch's strides must fit 64 bits even in an empty tensor, so dimensions of size 0 are skipped.
            if are_counts and math.prod(size for size in shape if size != 0) < 2**63:
                size_bytes = _DTYPES[dtype].itemsize * math.prod(shape)
                if stop - start != size_bytes:
                    raise ValueError(f"{name} has {stop - start} bytes, and its shape needs {size_bytes}")
                return start, stop
        case _:
            pass
    raise ValueError(f"{name} has no valid dtype, shape and data_offsets: {entry!s:.200}")
