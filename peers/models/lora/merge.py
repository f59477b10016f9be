"""Merges an adapter into its frozen weights, from file to file, so that the model is never in memory as a whole.

Each adapted tensor is summed in float32 and rounded once. All other tensors keep their bits. `transformers` renames,
splits and fuses tensors between files and modules, so its own rules say which tensors of the files make up a layer.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers.core_model_loading as loading
from safetensors import SafetensorError, safe_open
from torch import Tensor
from transformers.conversion_mapping import get_model_conversion_mapping

from peers.models.files import put_files, put_stop_tokens
from peers.models.hub import weight_names
from peers.models.lora.adapter_folder import hollow, put_adapter
from peers.models.shard_writer import shard_names, write_index
from peers.models.weights import save_tensors, write_config
from swarm.charter.model import Dtype, Model
from swarm.errors import ModelError
from swarm.vector.grid import Readable

_SHARD_BYTES = 2**29
"""A shard is in memory until it is written."""
_SUM_ERROR = 1e-5
"""Of a tensor's largest element. Machines add the terms of a product in different orders."""

Read = Callable[[], Tensor]


def save_merged(
    model: Model,
    base_N: Readable,
    frozen: Path,
    files: Path | None,
    folder: Path,
    dtype: Dtype,
    say: Callable[[str], None] = lambda text: None,
) -> None:
    """Writes the merged model as a folder that `transformers` loads, with all of the model's files.

    Args:
        frozen: the verified frozen weights.
        dtype: with that of the adopted model, every tensor keeps the dtype that it has in the files.

    Raises:
        ModelError: the adapter cannot be merged, or the frozen weights cannot be read.
        OSError: the disk refuses.
    """
    folder.mkdir(parents=True, exist_ok=True)
    least = None if dtype == model.dtype else getattr(torch, dtype)
    shards: list[list[str]] = []
    size_bytes = elements = 0
    for shard in _in_shards(_merged(model, base_N, frozen, least)):
        save_tensors(shard, folder / f"{len(shards)}.part")
        shards.append(list(shard))
        size_bytes += sum(each.nbytes for each in shard.values())
        elements += sum(each.numel() for each in shard.values())
        say(f"merging the adapter into the frozen weights: {min(elements / model.adapter.frozen_parameters, 1):.0%}")
    for number, name in enumerate(shard_names(len(shards))):
        (folder / f"{number}.part").rename(folder / name)
    write_index(folder, shards, size_bytes)
    write_config({"architectures": [type(hollow(model)).__name__]} | json.loads(model.config_json), folder, dtype)
    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def is_merge_of(folder: Path, model: Model, base_N: Readable, frozen: Path) -> bool:
    """Whether a folder's weights are the merge of a base, up to one rounding. Raises ModelError."""
    try:
        stored = _readers(folder)
    except ModelError:
        return False
    for name, exact in _merged(model, base_N, frozen, torch.float32):
        if name not in stored or not _is_rounded(stored.pop(name)(), exact):
            return False
    return not stored


def _is_rounded(found: Tensor, exact: Tensor) -> bool:
    if found.shape != exact.shape or found.equal(exact.to(found.dtype)):
        return found.shape == exact.shape
    if not (found.is_floating_point() and exact.is_floating_point()):
        return False
    error = _SUM_ERROR * exact.abs().max()
    return bool((((exact - error).to(found.dtype) <= found) & (found <= (exact + error).to(found.dtype))).all())


def _merged(model: Model, base_N: Readable, frozen: Path, dtype: torch.dtype | None) -> Iterator[tuple[str, Tensor]]:
    """The merged tensors under their names in files, in `dtype` or else each in its own."""
    made, stored = hollow(model), _readers(frozen)
    rules, known = get_model_conversion_mapping(made), made.state_dict()
    groups = _grouped(stored, rules, made.base_model_prefix, known)
    made._weight_conversions = [rule for rule in rules if rule.was_used()]  # as after `from_pretrained`
    changes = _changes(put_adapter(made, model, base_N))

    def changed(name: str, tensor: Tensor) -> Tensor:
        wanted = dtype if dtype is not None and tensor.is_floating_point() else tensor.dtype
        return (changes.pop(name)().add_(tensor) if name in changes else tensor).to(wanted)

    for target, sources in groups.items():
        key, pattern = sources[0]
        if pattern is None:
            yield key, changed(target, stored[key]())
            continue
        converter: Any = deepcopy(next(rule for rule in rules if pattern in rule.source_patterns))
        for key, pattern in sources:
            converter.add_tensor(target, key, pattern, stored[key])
        converted = converter.convert(target, model=made, config=made.config)
        layers = {name: changed(name, each[0] if isinstance(each, list) else each) for name, each in converted.items()}
        for name, each in loading.revert_weight_conversion(made, layers).items():
            yield name, each.clone(memory_format=torch.contiguous_format)  # safetensors refuses views of one tensor
    if changes:
        cause = f"{min(changes)} is tied to another layer"
        raise ModelError(
            f"the adapter cannot be merged, since {cause}: `tapestry export --format peft` writes it alone"
        )


def _grouped(
    keys: Iterable[str], rules: list[Any], prefix: str, known: dict[str, Tensor]
) -> dict[str, list[tuple[str, str | None]]]:
    """For each name in the model, its names in files, each with the pattern of the rule that converts it, if any."""
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
    groups: dict[str, list[tuple[str, str | None]]] = defaultdict(list)
    for key in sorted(keys, key=loading.dot_natural_key):
        target, pattern = loading.rename_source_key(key, renamings, converters, prefix, known)
        if target not in known:
            target, pattern = key, None
        groups[target].append((key, pattern))
    return groups


def _changes(adapted: Any) -> dict[str, Read]:
    """For each adapted tensor, by its name in a model without adapter: what the adapter adds to it, in float32."""
    from peft.tuners.lora import LoraLayer

    adapted.requires_grad_(requires_grad=False)
    layers: Iterable[tuple[str, Any]] = (each for each in adapted.named_modules() if isinstance(each[1], LoraLayer))
    named = {f"{name}.{getattr(layer, 'parameter_name', 'weight')}": layer for name, layer in layers}
    return {name.replace(".base_layer", ""): partial(each.get_delta_weight, "default") for name, each in named.items()}


def _readers(folder: Path) -> dict[str, Read]:
    """A function for each tensor of a folder that reads it. Raises ModelError."""
    found: dict[str, Read] = {}
    try:
        for path in (folder / name for name in weight_names(folder)):
            with safe_open(path, "pt", backend="pread") as file:
                found |= {key: partial(_read, path, key) for key in file.offset_keys()}
    except (OSError, SafetensorError) as error:
        raise ModelError(f"the weights in {folder} cannot be read ({error}): delete them, and get them again") from None
    return found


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
