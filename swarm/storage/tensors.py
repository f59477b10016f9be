"""Writes and reads safetensors files of flat vectors in small pieces, so that other threads are never held up.

Snapshots and initial weights use this format, which consists of the header's length, a JSON header, and the bytes of
the vectors one after the other. `safetensors.numpy` is not used, because it copies every vector while it holds the GIL.
With a gigabyte of state, that would stop the event loop for seconds.
"""

import json
import os
import struct
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import BinaryIO

import msgspec
import numpy as np

from swarm.errors import StateError
from swarm.platform.files import open_removable, read_into_at
from swarm.storage.disk import disk_errors
from swarm.vector.digest import chunk_bytes
from swarm.vector.grid import BFLOAT16, FLOAT32, Buffer, DType, Readable, Vector, dtype_of

_PIECE_ELEMENTS = 2**20
_ALIGNMENT = 8
_HEADER_LENGTH = struct.Struct("<Q")
_MAX_HEADER_BYTES = 2**20
_DTYPE_NAMES = {FLOAT32: "F32", BFLOAT16: "BF16"}
_NO_VECTOR = "a tensor that is no vector of float32"


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    """The header's entry for a one-dimensional tensor."""

    dtype: str
    shape: tuple[int]
    data_offsets: tuple[int, int]


class _Extent(msgspec.Struct):
    """The byte range in the header's entry for a tensor of any type and shape."""

    data_offsets: tuple[int, int]


def safetensors_header(vectors: Mapping[str, tuple[int, DType]]) -> bytes:
    """Return the bytes that precede vectors of these sizes and types, which follow in the order of the mapping."""
    header: dict[str, object] = {}
    start = 0
    for name, (size, dtype) in vectors.items():
        stop = start + dtype.itemsize * size
        header[name] = {"dtype": _DTYPE_NAMES[dtype], "shape": [size], "data_offsets": [start, stop]}
        start = stop

    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return _HEADER_LENGTH.pack(len(text)) + text


def safetensors_parts(vectors: Mapping[str, Readable]) -> Iterator[Buffer]:
    """Yield the bytes of a file with these float32 or bfloat16 vectors, in the order of the mapping.

    The parts are views of the vectors, which must therefore not change until the last part has been consumed.
    """
    for name, vector_N in vectors.items():
        assert dtype_of(vector_N) in _DTYPE_NAMES and vector_N[:0].ndim == 1, name
    yield safetensors_header({name: (vector_N.size, dtype_of(vector_N)) for name, vector_N in vectors.items()})
    for vector_N in vectors.values():
        for start in range(0, vector_N.size, _PIECE_ELEMENTS):
            yield chunk_bytes(vector_N[start : start + _PIECE_ELEMENTS])


class FileVector:
    """A `Readable` vector that begins at byte `offset` of a file. Slices are copies, and disk errors raise StateError.

    It holds a descriptor of its own, so it stays readable after the file has been removed or replaced.
    """

    is_on_disk = True

    def __init__(self, path: Path, fd: int, offset: int, size: int, dtype: DType) -> None:
        self._path = path
        self._fd = os.dup(fd)
        self._offset = offset
        self.size = size
        self._dtype = dtype
        weakref.finalize(self, os.close, self._fd)

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, step = part.indices(self.size)
        assert step == 1, part
        values_n = np.empty(max(0, stop - start), self._dtype)
        unfilled = values_n.data.cast("B")
        offset = self._offset + values_n.itemsize * start
        with disk_errors(self._path):
            while unfilled:
                read_bytes = read_into_at(self._fd, unfilled, offset)
                if not read_bytes:
                    raise StateError(f"{self._path} ends too early")
                unfilled = unfilled[read_bytes:]
                offset += read_bytes
        return values_n


def open_vectors(path: Path, only: str | None = None) -> dict[str, FileVector]:
    """Open the float32 or bfloat16 vectors in a safetensors file, by name. Only the header is read.

    With `only`, just the vector of that name is opened, and it must be float32. Other tensors may then have any type.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file has another format, or is incomplete.
    """
    allowed_dtypes = (FLOAT32, BFLOAT16) if only is None else (FLOAT32,)
    with open_removable(path, buffering=0) as file:
        entries, data_start = _read_header(file, path)
        vectors: dict[str, FileVector] = {}
        for name, raw_entry in entries.items():
            if only is None or name == only:
                start, size, dtype = _parse_entry(raw_entry, allowed_dtypes)
                vectors[name] = FileVector(path, file.fileno(), data_start + start, size, dtype)
        return vectors


def _read_header(file: BinaryIO, path: Path) -> tuple[dict[str, msgspec.Raw], int]:
    """Return a file's undecoded entries and the offset of its data, after checking that the file is complete."""
    prefix = file.read(_HEADER_LENGTH.size)
    header_bytes = _HEADER_LENGTH.unpack(prefix)[0] if len(prefix) == _HEADER_LENGTH.size else 0
    if not 0 < header_bytes <= _MAX_HEADER_BYTES:
        raise ValueError(f"{path} has no header of a safetensors file")

    try:
        entries = msgspec.json.decode(file.read(header_bytes), type=dict[str, msgspec.Raw])
        entries.pop("__metadata__", None)
        stops = [msgspec.json.decode(entry, type=_Extent).data_offsets[1] for entry in entries.values()]
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} has a malformed header: {error}") from None

    data_start = _HEADER_LENGTH.size + header_bytes
    if data_start + max(stops, default=0) != os.fstat(file.fileno()).st_size:
        raise ValueError(f"{path} does not have the length that its header states")
    return entries, data_start


def _parse_entry(raw_entry: msgspec.Raw, allowed_dtypes: tuple[DType, ...]) -> tuple[int, int, DType]:
    """Return a vector's offset in the data, its size and its type, or raise ValueError if it is no such vector."""
    try:
        entry = msgspec.json.decode(raw_entry, type=_Entry)
    except msgspec.DecodeError:
        raise ValueError(_NO_VECTOR) from None

    start, stop = entry.data_offsets
    (size,) = entry.shape
    dtypes_by_name = {_DTYPE_NAMES[dtype]: dtype for dtype in allowed_dtypes}
    dtype = dtypes_by_name.get(entry.dtype)
    if dtype is None or not 0 <= start <= stop or stop - start != dtype.itemsize * size:
        raise ValueError(_NO_VECTOR)
    return start, size, dtype
