"""Reads and writes a file with the inner optimizer's whole state, piece by piece. Its format is safetensors."""

import json
import math
import os
import struct
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from peers.training.lean.rounding import Noise
from peers.training.state.files import LEAN_MARK, About, UnusableError
from peers.training.state.forms import Source, fill

_TYPES = {
    torch.float32: "F32",
    torch.float64: "F64",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.uint8: "U8",
    torch.int8: "I8",
    torch.int64: "I64",
}
"""Safetensors' names of the types."""
_LENGTH = struct.Struct("<Q")
_ELEMENTS_AT_ONCE = 2**22


def encoded(tensors: dict[str, Tensor], about: About) -> Iterator[memoryview]:
    """The file in pieces, so that no second copy of the state is made."""
    header: dict[str, Any] = {"__metadata__": {"about": msgspec.json.encode(about).decode()}}
    end = 0
    for key, tensor in tensors.items():
        begin, end = end, end + tensor.numel() * tensor.element_size()
        header[key] = {"dtype": _TYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    yield memoryview(_LENGTH.pack(len(text)) + text)
    for tensor in tensors.values():
        for piece in tensor.detach().reshape(-1).split(_ELEMENTS_AT_ONCE):
            yield piece.cpu().contiguous().view(torch.uint8).numpy().data


def load_whole(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, marks: Collection[str]
) -> int:
    """Fills an optimizer's allocated states from a file of any rung. Returns the last round that the state has seen.

    Args:
        marks: digests of the function `made_with` that fit.

    Raises:
        UnusableError: some states may be overwritten.
    """
    try:
        with safe_open(path, "pt", backend="pread") as checked, path.open("rb") as file:
            about = msgspec.json.decode(checked.metadata()["about"], type=About)
            if about.made_with.removesuffix(LEAN_MARK) not in marks:
                raise UnusableError("was made with another model, recipe or data")
            states: dict[str, dict[str, Any]] = {}
            for key, value in (_sources(file.fileno()) | about.numbers).items():
                name, _, part = key.rpartition("/")
                states.setdefault(name, {})[part] = value
            noise = Noise("cpu")
            for name, sources in states.items():
                fill(inner.state[named[name]], sources, named[name], noise)
    except (SafetensorError, OSError, msgspec.DecodeError, KeyError, TypeError, ValueError, IndexError, RuntimeError):
        raise UnusableError("is damaged") from None
    return about.round


def _sources(fd: int) -> dict[str, Source]:
    """The tensors of a checked file. Reading one raises UnusableError for a NaN."""
    (length,) = _LENGTH.unpack(os.pread(fd, _LENGTH.size, 0))
    header, dtypes = json.loads(os.pread(fd, length, _LENGTH.size)), {name: each for each, name in _TYPES.items()}
    del header["__metadata__"]

    def source(shape: list[int], dtype: torch.dtype, begin: int) -> Source:
        def read(first: int, stop: int) -> Tensor:
            values = torch.empty(min(stop, math.prod(shape)) - first, dtype=dtype)
            os.preadv(
                fd, [values.view(torch.uint8).numpy().data], _LENGTH.size + length + begin + first * dtype.itemsize
            )
            if values.is_floating_point() and not bool(values.isfinite().all()):
                raise UnusableError("holds a NaN or an infinity")
            return values

        return Source(tuple(shape), dtype, read)

    return {key: source(each["shape"], dtypes[each["dtype"]], each["data_offsets"][0]) for key, each in header.items()}
