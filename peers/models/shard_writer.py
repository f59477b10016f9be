"""Writes a base, the run's flat vector of weights, as the safetensors files of a model folder, one tensor at a time.

Each file has the same bytes that `save_pretrained` would write. That function needs a whole shard in memory, and so
does safetensors' own writer. Here a first pass without weights plans every tensor's offset, and a second one fills it.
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
from peers.models.model import Notify, progress_reporter
from peers.models.original_layout import OriginalLayout
from swarm.node.lifecycle.heap import return_freed
from swarm.storage.disk import write_at
from swarm.vector.flatten import check_length, named_parameters, tensor_spans, write_spans
from swarm.vector.grid import Readable

SHARD_BYTES = 5 * 10**9
"""The size of a shard, as is usual on the hub."""
_LAYER_PREFIX = re.compile(r".*?\.\d+\.|")
"""Matches a name up to its layer's number, such as "model.layers.3.", and otherwise the empty string."""


def save_weights(
    model: Any,
    base_N: Readable,
    folder: Path,
    dtype: torch.dtype,
    float32_names: Collection[str],
    notify: Notify,
    layout: OriginalLayout | None = None,
) -> None:
    """Write the buffers of a model whose parameters are on the meta device, and a base as its parameters.

    Args:
        float32_names: The tensors that stay float32 instead of being cast to `dtype`.
        layout: If it is given, tensors get the adopted checkpoint's names, and its untrained tensors are written too.

    Raises:
        ValueError: The base is another model's.
        OSError: The disk refuses.
    """
    named = named_parameters(model)
    check_length(named, base_N)
    spans = {id(span.whole): span for span in tensor_spans(named)}
    saved = saved_tensors(model)
    to_stored = partial(revert_weight_conversion, model) if layout is None else layout.converter(model)

    def allocate(name: str, device: str) -> Tensor:
        """Return an empty tensor with the shape and the exported type of a model's tensor."""
        tensor = saved[name]
        name_in_base = spans[id(tensor)].name if id(tensor) in spans else name
        is_cast = tensor.is_floating_point() and name_in_base not in float32_names
        return torch.empty(tensor.shape, dtype=dtype if is_cast else tensor.dtype, device=device)

    def read(name: str) -> Tensor:
        """Return a model's tensor with its values, which a parameter takes from the base."""
        span = spans.get(id(saved[name]))
        tensor = allocate(name, "cpu")
        if span is None:
            return tensor.copy_(saved[name])
        write_spans(base_N, [replace(span, whole=tensor)])
        return tensor

    # Convert meta tensors to plan the files. A tensor that comes out as the same object is at most renamed. The others
    # are split or fused, which stays within a layer, so they are converted layer by layer.
    meta_tensors = {name: allocate(name, "meta") for name in saved}
    planned: dict[str, Tensor] = to_stored(meta_tensors)
    keys = {id(tensor): key for key, tensor in planned.items()}
    renamed = {name: keys[id(tensor)] for name, tensor in meta_tensors.items() if id(tensor) in keys}
    converted_by_layer: dict[str, list[str]] = defaultdict(list)
    for name in meta_tensors:
        if name not in renamed:
            converted_by_layer[_LAYER_PREFIX.findall(name)[0]].append(name)

    untrained: dict[str, Tensor] = {}
    if layout is not None:
        untrained = {key: tensor for key, tensor in layout.untrained.items() if key not in planned}
    for key, tensor in untrained.items():
        # A 16-bit export keeps the types of the checkpoint, which may hold some tensors in float32.
        is_widened = dtype == torch.float32 and tensor.is_floating_point()
        planned[key] = torch.empty(tensor.shape, dtype=dtype if is_widened else tensor.dtype, device="meta")

    def stored_tensors() -> Iterator[tuple[str, Tensor]]:
        for name, key in renamed.items():
            yield key, read(name)
        for names in converted_by_layer.values():
            yield from to_stored({name: read(name) for name in names}).items()
        for key, tensor in untrained.items():
            yield key, tensor.to(planned[key].dtype)

    _write_planned(folder, planned, stored_tensors(), notify)


def shard_names(count: int) -> list[str]:
    """Return the file names of a model that is stored in `count` shards."""
    if count <= 1:
        return [WEIGHTS_NAME]
    return [f"model-{number + 1:05}-of-{count:05}.safetensors" for number in range(count)]


def write_index(folder: Path, shards: Sequence[Collection[str]], size_bytes: int) -> None:
    """Write the index that names each tensor's shard, if there are several. Raises OSError."""
    if len(shards) <= 1:
        return
    weight_map: dict[str, str] = {}
    for file_name, keys in zip(shard_names(len(shards)), shards, strict=True):
        weight_map |= dict.fromkeys(keys, file_name)
    index = {"metadata": {"total_size": size_bytes}, "weight_map": weight_map}
    (folder / INDEX_NAME).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")


def saved_tensors(model: Any) -> dict[str, Tensor]:
    """Return a model's tensors that go into files. A tied one appears once, under the name that others are tied to."""
    state: dict[str, Tensor] = model.state_dict(keep_vars=True)
    names = [name for name in state if name not in (model._keys_to_ignore_on_save or ())]
    chosen_names: dict[int, str] = {}
    for name in sorted(names, key=lambda name: name in model.all_tied_weights_keys):
        chosen_names.setdefault(id(state[name]), name)
    return {name: state[name] for name in names if chosen_names[id(state[name])] == name}


def _write_planned(
    folder: Path, planned: Mapping[str, Tensor], tensors: Iterable[tuple[str, Tensor]], notify: Notify
) -> None:
    """Write `tensors`, in any order, into files that are laid out for the shapes and types of `planned`."""
    shards = _plan_shards(planned)
    total_bytes = sum(tensor.nbytes for tensor in planned.values())
    for name in (WEIGHTS_NAME, INDEX_NAME):  # transformers would prefer an earlier model's file to the new shards
        (folder / name).unlink(missing_ok=True)

    unwritten: dict[str, tuple[Path, int]] = {}
    headers: dict[Path, bytes] = {}
    for name, keys in zip(shard_names(len(shards)), shards, strict=True):
        path = folder / name
        path.write_bytes(b"")
        header, offsets = header_of({key: planned[key] for key in keys}, {"format": "pt"})
        headers[path] = header
        unwritten |= {key: (path, len(header) + offset) for key, offset in offsets.items()}

    count_done = progress_reporter(notify, "writing the weights", sum(tensor.numel() for tensor in planned.values()))
    for key, tensor in tensors:
        assert (tensor.shape, tensor.dtype) == (planned[key].shape, planned[key].dtype), key
        path, offset = unwritten.pop(key)
        write_at(path, tensor.contiguous().view(-1).view(torch.uint8).numpy().data, offset)
        count_done(tensor.numel())
        del tensor  # before the next one is read
        return_freed(planned[key].nbytes)
    assert not unwritten, min(unwritten)

    # The headers come last, so that no reader takes the holes of an unfinished file for zeros.
    for path, header in headers.items():
        write_at(path, header, 0)
    write_index(folder, shards, total_bytes)


def _plan_shards(planned: Mapping[str, Tensor]) -> list[list[str]]:
    shards: list[list[str]] = [[]]
    size_bytes = 0
    for key, tensor in planned.items():
        if shards[-1] and size_bytes + tensor.nbytes > SHARD_BYTES:
            shards.append([])
            size_bytes = 0
        shards[-1].append(key)
        size_bytes += tensor.nbytes
    return shards
