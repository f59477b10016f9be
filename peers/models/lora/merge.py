"""Merges an adapter into its frozen weights, from file to file, so that the model is never in memory as a whole.

Each adapted tensor is summed in float32 and rounded once. All other tensors keep their bits. `transformers` renames,
splits and fuses tensors between files and modules, so its own rules say which tensors of the files make up a layer.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers.core_model_loading as loading
from torch import Tensor

from peers.models.files import put_files, put_stop_tokens
from peers.models.lora.adapter_folder import build_hollow_model, put_adapter
from peers.models.original_layout import match_stored_names
from peers.models.tensor_files import Read, tensor_readers, write_shards
from peers.models.weights import write_config
from swarm.charter.model import Dtype, Model
from swarm.errors import ModelError
from swarm.vector.grid import Readable

_SUM_ERROR = 1e-5
"""Of a tensor's largest element. Machines add the terms of a product in different orders."""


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

    def report(elements: int) -> None:
        say(f"merging the adapter into the frozen weights: {min(elements / model.adapter.frozen_parameters, 1):.0%}")

    write_shards(_merged(model, base_N, frozen, least), folder, report)
    write_config(
        {"architectures": [type(build_hollow_model(model)).__name__]} | json.loads(model.config_json), folder, dtype
    )
    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def is_merge_of(folder: Path, model: Model, base_N: Readable, frozen: Path) -> bool:
    """Whether a folder's weights are the merge of a base, up to one rounding. Raises ModelError."""
    try:
        stored = tensor_readers(folder)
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
    made, stored = build_hollow_model(model), tensor_readers(frozen)
    groups = match_stored_names(made, stored)
    rules = made._weight_conversions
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


def _changes(adapted: Any) -> dict[str, Read]:
    """For each adapted tensor, by its name in a model without adapter: what the adapter adds to it, in float32."""
    from peft.tuners.lora import LoraLayer

    adapted.requires_grad_(requires_grad=False)
    layers: Iterable[tuple[str, Any]] = (each for each in adapted.named_modules() if isinstance(each[1], LoraLayer))
    named = {f"{name}.{getattr(layer, 'parameter_name', 'weight')}": layer for name, layer in layers}
    return {name.replace(".base_layer", ""): partial(each.get_delta_weight, "default") for name, each in named.items()}
