"""Writes and reads safetensors files of vectors in small pieces, none of which holds up other threads.

`safetensors.numpy` copies every vector while it holds the interpreter's lock. With a gigabyte of state, that stops the
event loop for seconds. The format is a length, a JSON header and the vectors' bytes one after the other.
"""

import json
import os
import struct
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import numpy as np

from swarm.errors import StateError
from swarm.storage.disk import disk_errors
from swarm.vector.digest import chunk_bytes
from swarm.vector.grid import BFLOAT16, FLOAT32, Buffer, DType, Readable, Vector, dtype_of

_PIECE_ELEMENTS = 2**20
_ALIGNMENT = 8
_LENGTH = struct.Struct("<Q")
_MAX_HEADER_BYTES = 2**20
_NAMES = {FLOAT32: "F32", BFLOAT16: "BF16"}
_NO_VECTOR = "a tensor that is no vector of float32"


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    dtype: str
    shape: tuple[int]
    data_offsets: tuple[int, int]


class _Extent(msgspec.Struct):
    """Of a tensor of any type and shape."""

    data_offsets: tuple[int, int]


def safetensors_header(vectors: Mapping[str, tuple[int, DType]]) -> bytes:
    """The bytes before vectors of these sizes and types, in the order of the mapping."""
    header: dict[str, object] = {}
    end = 0
    for name, (size, dtype) in vectors.items():
        first, end = end, end + dtype.itemsize * size
        header[name] = {"dtype": _NAMES[dtype], "shape": [size], "data_offsets": [first, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return _LENGTH.pack(len(text)) + text


def safetensors_parts(vectors: Mapping[str, Readable]) -> Iterator[Buffer]:
    """The file's bytes, with the vectors in the order of the mapping; each is float32 or bfloat16 [N].

    The vectors must not change until the last part was taken, since their memory is read on the way.
    """
    for name, vector_N in vectors.items():
        assert dtype_of(vector_N) in _NAMES and vector_N[:0].ndim == 1, name
    yield safetensors_header({name: (vector_N.size, dtype_of(vector_N)) for name, vector_N in vectors.items()})
    for vector_N in vectors.values():
        for start in range(0, vector_N.size, _PIECE_ELEMENTS):
            yield chunk_bytes(vector_N[start : start + _PIECE_ELEMENTS])


class FileVector:
    """A `Readable` in a safetensors file. Slices are copies. It can be read after the file is removed or replaced."""

    is_on_disk = True

    def __init__(self, path: Path, fd: int, begin: int, size: int, dtype: DType) -> None:
        self._path, self._fd, self._begin, self.size, self._dtype = path, os.dup(fd), begin, size, dtype
        weakref.finalize(self, os.close, self._fd)

    def __getitem__(self, part: slice, /) -> Vector:
        """Raises StateError if the file cannot be read."""
        start, stop, step = part.indices(self.size)
        assert step == 1, part
        values_n = np.empty(max(0, stop - start), self._dtype)
        left, offset = values_n.data.cast("B"), self._begin + values_n.itemsize * start
        with disk_errors(self._path):
            while left:
                if not (count := os.preadv(self._fd, [left], offset)):
                    raise StateError(f"{self._path} ends too early")
                left, offset = left[count:], offset + count
        return values_n


def open_vectors(path: Path, only: str | None = None) -> dict[str, FileVector]:
    """The vectors of such a file by name, float32 or bfloat16 [N]. Only the header is read.

    With `only`, that vector must be float32. Tensors of other names are left out, and may have any type.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file has another format, or is not complete.
    """
    with path.open("rb", buffering=0) as file:
        start = file.read(_LENGTH.size)
        length = _LENGTH.unpack(start)[0] if len(start) == _LENGTH.size else 0
        if not 0 < length <= _MAX_HEADER_BYTES:
            raise ValueError(f"{path} has no header of a safetensors file")
        try:
            raw = msgspec.json.decode(file.read(length), type=dict[str, msgspec.Raw])
            raw.pop("__metadata__", None)
            ends = [msgspec.json.decode(each, type=_Extent).data_offsets[1] for each in raw.values()]
        except msgspec.DecodeError as error:
            raise ValueError(f"{path} has a header that is none: {error}") from None
        begin, size = _LENGTH.size + length, os.fstat(file.fileno()).st_size
        if begin + max(ends, default=0) != size:
            raise ValueError(f"{path} has not the length that its header says")
        dtypes = {name: dtype for dtype, name in _NAMES.items() if only is None or dtype == FLOAT32}
        vectors: dict[str, FileVector] = {}
        for name in (name for name in raw if only in (None, name)):
            try:
                entry = msgspec.json.decode(raw[name], type=_Entry)
            except msgspec.DecodeError:
                raise ValueError(_NO_VECTOR) from None
            first, end = entry.data_offsets
            dtype = dtypes.get(entry.dtype)
            if dtype is None or not 0 <= first <= end or end - first != dtype.itemsize * entry.shape[0]:
                raise ValueError(_NO_VECTOR)
            vectors[name] = FileVector(path, file.fileno(), begin + first, entry.shape[0], dtype)
        return vectors
