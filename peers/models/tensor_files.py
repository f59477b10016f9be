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

_SHARD_BYTES = 2**29
"""A shard is in memory until it is written."""

Read = Callable[[], Tensor]


def tensor_readers(folder: Path) -> dict[str, Read]:
    """Returns a function for each tensor of a folder that reads it. Raises ModelError."""
    found: dict[str, Read] = {}
    try:
        for path in (folder / name for name in weight_names(folder)):
            with safe_open(path, "pt", backend="pread") as file:
                found |= {key: partial(_read, path, key) for key in file.offset_keys()}
    except (OSError, SafetensorError) as error:
        raise ModelError(f"the weights in {folder} cannot be read ({error}): delete them, and get them again") from None
    return found


def write_shards(tensors: Iterable[tuple[str, Tensor]], folder: Path, report: Callable[[int], None]) -> None:
    """Writes tensors as the safetensors files of a model folder, with their index. Raises OSError.

    Args:
        report: gets the number of elements that are written so far.
    """
    shards: list[list[str]] = []
    size_bytes = elements = 0
    for shard in _in_shards(tensors):
        save_tensors(shard, folder / f"{len(shards)}.part")
        shards.append(list(shard))
        size_bytes += sum(each.nbytes for each in shard.values())
        elements += sum(each.numel() for each in shard.values())
        report(elements)
    # A shard's name includes the number of shards, which is known only now.
    for number, name in enumerate(shard_names(len(shards))):
        (folder / f"{number}.part").rename(folder / name)
    write_index(folder, shards, size_bytes)


def _read(path: Path, key: str) -> Tensor:
    with safe_open(path, "pt", backend="pread") as file:  # a mapped file would stay in the process's memory
        return file.get_tensor(key)


def _in_shards(tensors: Iterable[tuple[str, Tensor]]) -> Iterator[Mapping[str, Tensor]]:
    """Each shard is emptied when the next one is asked for."""
    shard: dict[str, Tensor] = {}
    size_bytes = 0
    for name, tensor in tensors:
        shard[name] = tensor.contiguous()
        size_bytes += tensor.nbytes
        del tensor
        if size_bytes >= _SHARD_BYTES:
            yield shard
            shard.clear()
            size_bytes = 0
    if shard:
        yield shard
