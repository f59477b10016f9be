"""Reads and writes a model folder's tensors one at a time, so that the model is never in memory as a whole."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import Tensor

from peers.models.hub import weight_names
from peers.models.shard_writer import shard_names, write_index
from peers.models.weights import save_tensors
from swarm.errors import ModelError
from swarm.platform.files import rename_path

_SHARD_BYTES = 2**29
"""The size of a shard, which is in memory until it is written."""

Read = Callable[[], Tensor]


def tensor_readers(folder: Path) -> dict[str, Read]:
    """Return, for each tensor of a model folder, a function that reads it. Raises ModelError."""
    readers: dict[str, Read] = {}
    try:
        for name in weight_names(folder):
            path = folder / name
            with safe_open(path, "pt", backend="pread") as file:
                readers |= {key: partial(_read, path, key) for key in file.offset_keys()}
    except (OSError, SafetensorError) as error:
        raise ModelError(f"the weights in {folder} cannot be read ({error}): delete them, and get them again") from None
    return readers


def write_shards(tensors: Iterable[tuple[str, Tensor]], folder: Path, report: Callable[[int], None]) -> None:
    """Write tensors as the safetensors files of a model folder, with their index. Raises OSError.

    Args:
        report: Called after each shard with the number of elements written so far.
    """
    shards: list[list[str]] = []
    size_bytes = 0
    elements = 0
    for shard in _group_into_shards(tensors):
        save_tensors(shard, folder / f"{len(shards)}.part")
        shards.append(list(shard))
        size_bytes += sum(tensor.nbytes for tensor in shard.values())
        elements += sum(tensor.numel() for tensor in shard.values())
        report(elements)

    # A shard's name includes the number of shards, which is known only now.
    for number, name in enumerate(shard_names(len(shards))):
        rename_path(folder / f"{number}.part", folder / name)
    write_index(folder, shards, size_bytes)


def _read(path: Path, key: str) -> Tensor:
    with safe_open(path, "pt", backend="pread") as file:  # a mapped file would stay in the process's memory
        return file.get_tensor(key)


def _group_into_shards(tensors: Iterable[tuple[str, Tensor]]) -> Iterator[Mapping[str, Tensor]]:
    """Yield tensors in shards of about `_SHARD_BYTES`. Each shard is emptied when the next one is requested."""
    shard: dict[str, Tensor] = {}
    size_bytes = 0
    for name, tensor in tensors:
        shard[name] = tensor.contiguous()
        size_bytes += tensor.nbytes
        del tensor  # or it would outlive its shard while the next tensor is read
        if size_bytes >= _SHARD_BYTES:
            yield shard
            shard.clear()
            size_bytes = 0
    if shard:
        yield shard
