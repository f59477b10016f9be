"""Maps safetensors files into memory, so that their tensors take no memory except the kernel's cache of the files.

The library's own mapping counts as memory that may be written, so Linux refuses it for a file larger than the memory.
The library's writer needs all tensors at once, so our writers use `header_of` and write the data themselves.
"""

import json
import mmap
from collections.abc import Mapping
from pathlib import Path
from weakref import WeakValueDictionary

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from swarm.errors import ModelError
from swarm.platform.memory import drop_private_pages, map_copy_on_write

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
_MAPPINGS = WeakValueDictionary[int, mmap.mmap]()
"""The mapped files by address. A file stays mapped for as long as one of its tensors lives."""


def mapped_tensors(path: Path) -> dict[str, Tensor]:
    """Return a file's tensors by name. Writing to them leaves the file as it is. Raises ModelError."""
    try:
        with safe_open(path, "pt", backend="pread") as validated, path.open("rb") as file:
            data = map_copy_on_write(file.fileno())
            bytes_N = torch.frombuffer(data, dtype=torch.uint8)
            _MAPPINGS[bytes_N.data_ptr()] = data
            data_offset = _HEADER_SIZE_BYTES + int.from_bytes(data[:_HEADER_SIZE_BYTES], "little")
            header = json.loads(data[_HEADER_SIZE_BYTES:data_offset])

            tensors: dict[str, Tensor] = {}
            for name in validated.keys():  # noqa: SIM118
                dtype = _FLOATS.get(header[name]["dtype"])
                begin, end = header[name]["data_offsets"]
                offset = data_offset + begin
                # Only floating-point tensors that are aligned and not empty are mapped. The others are read.
                if dtype is None or begin == end or offset % dtype.itemsize:
                    tensors[name] = validated.get_tensor(name)
                else:
                    flat = torch.frombuffer(data, dtype=dtype, count=(end - begin) // dtype.itemsize, offset=offset)
                    tensors[name] = flat.view(header[name]["shape"])
    except (SafetensorError, OSError) as error:
        raise ModelError(f"{path} is damaged ({error}): delete it, and get it again") from None
    return tensors


def forget_pages(tensor: Tensor) -> None:
    """Drop an unchanged tensor's pages from this process, if it is mapped. The next use reads them again."""
    if not _MAPPINGS or tensor.device.type != "cpu" or not tensor.is_contiguous():
        return
    for address, data in list(_MAPPINGS.items()):
        offset = tensor.data_ptr() - address
        if 0 <= offset < len(data):
            offset_in_page = offset % mmap.PAGESIZE
            drop_private_pages(data, offset - offset_in_page, offset_in_page + tensor.nbytes)


def header_of(tensors: Mapping[str, Tensor], metadata: dict[str, str]) -> tuple[bytes, dict[str, int]]:
    """Return the header of a safetensors file, and each tensor's offset after that header, in the file's order."""
    dtype_order = list(DTYPE_NAMES)
    keys = sorted(tensors, key=lambda key: (dtype_order.index(tensors[key].dtype), key))

    fields: dict[str, object] = {"__metadata__": metadata}
    offsets: dict[str, int] = {}
    offset = 0
    for key in keys:
        tensor = tensors[key]
        offsets[key] = offset
        fields[key] = {
            "dtype": DTYPE_NAMES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, offset + tensor.nbytes],
        }
        offset += tensor.nbytes

    text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _HEADER_SIZE_BYTES)
    return len(text).to_bytes(_HEADER_SIZE_BYTES, "little") + text, offsets
