"""Maps safetensors files into memory. Their tensors take no memory but the kernel's cache of the files.

The library's own mapping counts as memory that may be written, so Linux refuses it for a file larger than the memory.
Its writer needs all tensors at once, so our writers take only `header_of`.
"""

import json
import mmap
import sys
from collections.abc import Mapping
from pathlib import Path
from weakref import WeakValueDictionary

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from swarm.errors import ModelError

DTYPE_NAMES = {
    torch.int64: "I64",
    torch.float64: "F64",
    torch.float32: "F32",
    torch.int32: "I32",
    torch.bfloat16: "BF16",
    torch.float16: "F16",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""Safetensors' names of the types, in their order in a file."""
_FLOATS = {name: dtype for dtype, name in DTYPE_NAMES.items() if dtype.is_floating_point}
_HEADER_SIZE_BYTES = 8
_NO_RESERVE = 0x4000 if sys.platform == "linux" else 0
"""MAP_NORESERVE, which Python names from 3.13 on."""
_FILES = WeakValueDictionary[int, mmap.mmap]()
"""By address. A file stays mapped for as long as one of its tensors lives."""


def mapped_tensors(path: Path) -> dict[str, Tensor]:
    """A file's tensors by name. Writing to them leaves the file as it is. Raises ModelError."""
    try:
        with safe_open(path, "pt", backend="pread") as checked, path.open("rb") as file:
            data = mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE | _NO_RESERVE)
            bytes_N = torch.frombuffer(data, dtype=torch.uint8)
            _FILES[bytes_N.data_ptr()] = data
            first = _HEADER_SIZE_BYTES + int.from_bytes(data[:_HEADER_SIZE_BYTES], "little")
            header = json.loads(data[_HEADER_SIZE_BYTES:first])
            tensors: dict[str, Tensor] = {}
            for name in checked.keys():  # noqa: SIM118
                dtype, (begin, end) = _FLOATS.get(header[name]["dtype"]), header[name]["data_offsets"]
                if dtype is None or begin == end or (first + begin) % dtype.itemsize:
                    tensors[name] = checked.get_tensor(name)
                else:
                    flat = torch.frombuffer(
                        data, dtype=dtype, count=(end - begin) // dtype.itemsize, offset=first + begin
                    )
                    tensors[name] = flat.view(header[name]["shape"])
    except (SafetensorError, OSError) as error:
        raise ModelError(f"{path} is damaged ({error}): delete it, and get it again") from None
    return tensors


def forget_pages(tensor: Tensor) -> None:
    """Takes an unchanged tensor's pages out of this process, if it is mapped. The next use reads them again."""
    if not _FILES or tensor.device.type != "cpu" or not tensor.is_contiguous():
        return
    for address, data in list(_FILES.items()):
        if 0 <= (begin := tensor.data_ptr() - address) < len(data):
            before = begin % mmap.PAGESIZE
            data.madvise(mmap.MADV_DONTNEED, begin - before, before + tensor.nbytes)


def header_of(tensors: Mapping[str, Tensor], metadata: dict[str, str]) -> tuple[bytes, dict[str, int]]:
    """The beginning of a file, and each tensor's first byte after it, in the file's order."""
    fields: dict[str, object] = {"__metadata__": metadata}
    starts, end = dict[str, int](), 0
    for key in sorted(tensors, key=lambda key: (list(DTYPE_NAMES).index(tensors[key].dtype), key)):
        starts[key], end = end, end + tensors[key].nbytes
        fields[key] = {
            "dtype": DTYPE_NAMES[tensors[key].dtype],
            "shape": list(tensors[key].shape),
            "data_offsets": [starts[key], end],
        }
    text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _HEADER_SIZE_BYTES)
    return len(text).to_bytes(_HEADER_SIZE_BYTES, "little") + text, starts
