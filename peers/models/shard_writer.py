"""Writes a base as the safetensors files of a model folder, one tensor at a time.

A file has the bytes that `save_pretrained` gives. That function needs a whole shard in memory, and so does safetensors'
own writer. Here a pass without weights finds every tensor's place, and a second one fills the places.
"""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers.core_model_loading import revert_weight_conversion

from peers.models.hub import INDEX_NAME, WEIGHTS_NAME
from peers.models.mapped import header_of
from peers.models.model import Say, progress_reporter
from peers.models.original_layout import OriginalLayout
from swarm.node.lifecycle.heap import return_freed
from swarm.storage.disk import write_at
from swarm.vector.flatten import check_length, named_parameters, tensor_spans, write_spans
from swarm.vector.grid import Readable

SHARD_BYTES = 5 * 10**9
"""As is usual on the hub."""
_LAYER = re.compile(r".*?\.\d+\.|")


def save_weights(
    made: Any,
    base_N: Readable,
    folder: Path,
    dtype: torch.dtype,
    kept: Collection[str],
    say: Say,
    layout: OriginalLayout | None = None,
) -> None:
    """Writes a weightless model's buffers, and a base as its parameters. Those in `kept` stay float32.

    With `layout`, they get the adopted checkpoint's names, and its untrained tensors are written beside them.

    Raises:
        ValueError: the base is another model's.
        OSError: the disk refuses.
    """
    named = named_parameters(made)
    check_length(named, base_N)
    at = {id(place.whole): place for place in tensor_spans(named)}
    saved = saved_tensors(made)
    to_stored = partial(revert_weight_conversion, made) if layout is None else layout.converter(made)

    def empty(name: str, device: str) -> Tensor:
        tensor = saved[name]
        is_cast = tensor.is_floating_point() and (at[id(tensor)].name if id(tensor) in at else name) not in kept
        return torch.empty(tensor.shape, dtype=dtype if is_cast else tensor.dtype, device=device)

    def read(name: str) -> Tensor:
        place, tensor = at.get(id(saved[name])), empty(name, "cpu")
        if place is None:
            return tensor.copy_(saved[name])
        write_spans(base_N, [replace(place, whole=tensor)])
        return tensor

    def converted() -> Iterator[tuple[str, Tensor]]:
        yield from ((key, read(name)) for name, key in renamed.items())
        for names in layers.values():
            yield from to_stored({name: read(name) for name in names}).items()
        for key, tensor in untrained.items():
            yield key, tensor.to(planned[key].dtype)

    hollow = {name: empty(name, "meta") for name in saved}
    planned: dict[str, Tensor] = to_stored(hollow)
    keys = {id(tensor): key for key, tensor in planned.items()}
    renamed = {name: keys[id(tensor)] for name, tensor in hollow.items() if id(tensor) in keys}
    layers: dict[str, list[str]] = defaultdict(list)  # the others are split or fused, which stays within a layer
    for name in hollow:
        if name not in renamed:
            layers[_LAYER.findall(name)[0]].append(name)
    untrained = {} if layout is None else {key: each for key, each in layout.untrained.items() if key not in planned}
    for key, tensor in untrained.items():
        # A 16-bit export keeps the types of the checkpoint, which may hold some tensors in float32.
        is_widened = dtype == torch.float32 and tensor.is_floating_point()
        planned[key] = torch.empty(tensor.shape, dtype=dtype if is_widened else tensor.dtype, device="meta")
    _write(folder, planned, converted(), say)


def shard_names(count: int) -> list[str]:
    names = [f"model-{number + 1:05}-of-{count:05}.safetensors" for number in range(count)]
    return names if count > 1 else [WEIGHTS_NAME]


def write_index(folder: Path, shards: Sequence[Collection[str]], size_bytes: int) -> None:
    """Lists the shard of each tensor, if there are several. Raises OSError."""
    if len(shards) > 1:
        found = {key: name for name, keys in zip(shard_names(len(shards)), shards, strict=True) for key in keys}
        index = {"metadata": {"total_size": size_bytes}, "weight_map": found}
        (folder / INDEX_NAME).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")


def saved_tensors(made: Any) -> dict[str, Tensor]:
    """The tensors that go into files. A tied one goes under the name that the others are tied to."""
    state: dict[str, Tensor] = made.state_dict(keep_vars=True)
    names = [name for name in state if name not in (made._keys_to_ignore_on_save or ())]
    chosen: dict[int, str] = {}
    for name in sorted(names, key=lambda name: name in made.all_tied_weights_keys):
        chosen.setdefault(id(state[name]), name)
    return {name: state[name] for name in names if chosen[id(state[name])] == name}


def _write(folder: Path, planned: Mapping[str, Tensor], tensors: Iterable[tuple[str, Tensor]], say: Say) -> None:
    shards, total_bytes = _in_shards(planned), sum(each.nbytes for each in planned.values())
    left: dict[str, tuple[Path, int]] = {}
    headers: dict[Path, bytes] = {}
    for name in (WEIGHTS_NAME, INDEX_NAME):  # of an earlier model; transformers would prefer it to shards
        (folder / name).unlink(missing_ok=True)
    for name, keys in zip(shard_names(len(shards)), shards, strict=True):
        (path := folder / name).write_bytes(b"")
        headers[path], starts = header_of({key: planned[key] for key in keys}, {"format": "pt"})
        left |= {key: (path, len(headers[path]) + start) for key, start in starts.items()}
    done = progress_reporter(say, "writing the weights", sum(each.numel() for each in planned.values()))
    for key, tensor in tensors:
        assert (tensor.shape, tensor.dtype) == (planned[key].shape, planned[key].dtype), key
        path, start = left.pop(key)
        write_at(path, tensor.contiguous().view(-1).view(torch.uint8).numpy().data, start)
        done(tensor.numel())
        del tensor  # before the next one is read
        return_freed(planned[key].nbytes)
    assert not left, min(left)
    for path, header in headers.items():  # last, so that no reader takes the holes of an unfinished file for zeros
        write_at(path, header, 0)
    write_index(folder, shards, total_bytes)


def _in_shards(planned: Mapping[str, Tensor]) -> list[list[str]]:
    shards: list[list[str]] = [[]]
    size_bytes = 0
    for key, tensor in planned.items():
        if shards[-1] and size_bytes + tensor.nbytes > SHARD_BYTES:
            shards.append([])
            size_bytes = 0
        shards[-1].append(key)
        size_bytes += tensor.nbytes
    return shards
