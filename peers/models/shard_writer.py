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
from peers.models.original_layout import OriginalLayout
from peers.models.progress import Notify, progress_reporter
from swarm.node.lifecycle.heap import return_freed
from swarm.platform.files import remove_file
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
    source = _TensorSource(model, base_N, dtype, float32_names)
    to_stored = partial(revert_weight_conversion, model) if layout is None else layout.converter(model)

    # Plan the files by converting tensors without data. A tensor has a `name` in the model, and a `key` in the files.
    meta_tensors = {name: source.allocate(name, "meta") for name in source.names}
    planned: dict[str, Tensor] = to_stored(meta_tensors)
    keys_of_renamed = _find_renamed(meta_tensors, planned)
    converted_layers = _group_by_layer(name for name in meta_tensors if name not in keys_of_renamed)

    untrained: dict[str, Tensor] = {}
    if layout is not None:
        untrained = {key: tensor for key, tensor in layout.untrained.items() if key not in planned}
    for key, tensor in untrained.items():
        # A 16-bit export keeps the types of the checkpoint, which may hold some tensors in float32.
        is_widened = dtype == torch.float32 and tensor.is_floating_point()
        planned[key] = torch.empty(tensor.shape, dtype=dtype if is_widened else tensor.dtype, device="meta")

    def stored_tensors() -> Iterator[tuple[str, Tensor]]:
        for name, key in keys_of_renamed.items():
            yield key, source.read(name)
        for names in converted_layers:  # splitting and fusing stay within a layer
            yield from to_stored({name: source.read(name) for name in names}).items()
        for key, tensor in untrained.items():
            yield key, tensor.to(planned[key].dtype)

    _write_planned(folder, planned, stored_tensors(), notify)


class _TensorSource:
    """Provides a model's tensors in their exported types: its parameters from a base, and its buffers from itself."""

    def __init__(self, model: Any, base_N: Readable, dtype: torch.dtype, float32_names: Collection[str]) -> None:
        named = named_parameters(model)
        check_length(named, base_N)
        self._spans = {id(span.whole): span for span in tensor_spans(named)}
        """Each parameter's place in the base, by the parameter's id."""
        self._saved = saved_tensors(model)
        self._base_N = base_N
        self._dtype = dtype
        self._float32_names = float32_names
        self.names = list(self._saved)

    def allocate(self, name: str, device: str) -> Tensor:
        """Return an empty tensor with the shape and the exported type of the named one."""
        tensor = self._saved[name]
        span = self._spans.get(id(tensor))
        name_in_base = name if span is None else span.name  # a tied parameter has several names
        is_cast = tensor.is_floating_point() and name_in_base not in self._float32_names
        return torch.empty(tensor.shape, dtype=self._dtype if is_cast else tensor.dtype, device=device)

    def read(self, name: str) -> Tensor:
        """Return the named tensor with its values."""
        span = self._spans.get(id(self._saved[name]))
        tensor = self.allocate(name, "cpu")
        if span is None:
            return tensor.copy_(self._saved[name])
        write_spans(self._base_N, [replace(span, whole=tensor)])
        return tensor


def _find_renamed(by_name: Mapping[str, Tensor], by_key: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the key for each name whose tensor is neither split nor fused, and so is the same object in both."""
    keys_by_id = {id(tensor): key for key, tensor in by_key.items()}
    return {name: keys_by_id[id(tensor)] for name, tensor in by_name.items() if id(tensor) in keys_by_id}


def _group_by_layer(names: Iterable[str]) -> list[list[str]]:
    names_by_layer: dict[str, list[str]] = defaultdict(list)
    for name in names:
        names_by_layer[_LAYER_PREFIX.findall(name)[0]].append(name)
    return list(names_by_layer.values())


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
    (folder / INDEX_NAME).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")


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
        remove_file(folder / name, missing_ok=True)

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
