"""Merges an adapter into its frozen weights, from file to file, so that the model is never in memory as a whole.

`base_N` is the run's flat vector of LoRA matrices, and a *delta* is what they add to one frozen tensor. Each adapted
tensor is summed in float32 and rounded once. All other tensors keep their bits. `transformers` renames, splits and
fuses tensors between files and modules, so its own rules say which tensors of the files make up a layer.
"""

import json
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any, cast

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
"""The tolerance as a share of a tensor's largest element. Machines add the terms of a product in different orders."""


def save_merged(
    model: Model,
    base_N: Readable,
    frozen: Path,
    files: Path | None,
    folder: Path,
    dtype: Dtype,
    notify: Callable[[str], None] = lambda text: None,
) -> None:
    """Write the merged model as a folder that `transformers` loads, with all of the model's files.

    Args:
        frozen: The folder with the verified frozen weights.
        dtype: If it is that of the adopted model, every tensor keeps the dtype that it has in the files.

    Raises:
        ModelError: The adapter cannot be merged, or the frozen weights cannot be read.
        OSError: The disk refuses.
    """
    folder.mkdir(parents=True, exist_ok=True)
    cast_to = None if dtype == model.dtype else getattr(torch, dtype)

    def report(elements: int) -> None:
        notify(f"merging the adapter into the frozen weights: {min(elements / model.adapter.frozen_parameters, 1):.0%}")

    write_shards(_merged_tensors(model, base_N, frozen, cast_to), folder, report)
    architecture = type(build_hollow_model(model)).__name__
    write_config({"architectures": [architecture]} | json.loads(model.config_json), folder, dtype)
    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def is_merge_of(folder: Path, model: Model, base_N: Readable, frozen: Path) -> bool:
    """Return whether a folder's weights are the merge of a base, up to one rounding. Raises ModelError."""
    try:
        unchecked = tensor_readers(folder)
    except ModelError:
        return False

    for name, exact in _merged_tensors(model, base_N, frozen, torch.float32):
        if name not in unchecked:
            return False
        read = unchecked.pop(name)
        if not _is_rounding_of(read(), exact):
            return False
    return not unchecked


def _is_rounding_of(stored: Tensor, exact: Tensor) -> bool:
    """Return whether `stored` is `exact` in another type, allowing for the error of a float32 sum."""
    if stored.shape != exact.shape:
        return False
    if stored.equal(exact.to(stored.dtype)):
        return True
    if not (stored.is_floating_point() and exact.is_floating_point()):
        return False

    error = _SUM_ERROR * exact.abs().max()
    is_above_min = (exact - error).to(stored.dtype) <= stored
    is_below_max = stored <= (exact + error).to(stored.dtype)
    return bool((is_above_min & is_below_max).all())


def _merged_tensors(
    model: Model, base_N: Readable, frozen: Path, dtype: torch.dtype | None
) -> Iterator[tuple[str, Tensor]]:
    """Yield the merged tensors under their names in files, in `dtype`, or each in its own type if that is None."""
    hollow_model = build_hollow_model(model)
    readers = tensor_readers(frozen)
    groups = match_stored_names(hollow_model, readers)
    rules = hollow_model._weight_conversions
    unmerged_deltas = _adapter_deltas(put_adapter(hollow_model, model, base_N))

    def merge(name: str, tensor: Tensor) -> Tensor:
        result_dtype = dtype if dtype is not None and tensor.is_floating_point() else tensor.dtype
        if name not in unmerged_deltas:
            return tensor.to(result_dtype)
        compute_delta = unmerged_deltas.pop(name)
        return compute_delta().add_(tensor).to(result_dtype)

    for target, sources in groups.items():
        key, pattern = sources[0]
        if pattern is None:  # the stored tensor is the module's tensor, at most under another name
            yield key, merge(target, readers[key]())
            continue

        # Convert the stored tensors to the module's form, merge there, and convert them back.
        converter: Any = deepcopy(next(rule for rule in rules if pattern in rule.source_patterns))
        for key, pattern in sources:
            converter.add_tensor(target, key, pattern, readers[key])
        converted = converter.convert(target, model=hollow_model, config=hollow_model.config)
        merged = {
            name: merge(name, value[0] if isinstance(value, list) else value) for name, value in converted.items()
        }
        for name, tensor in loading.revert_weight_conversion(hollow_model, merged).items():
            yield name, tensor.clone(memory_format=torch.contiguous_format)  # safetensors refuses views of one tensor

    if unmerged_deltas:
        cause = f"{min(unmerged_deltas)} is tied to another layer"
        raise ModelError(
            f"the adapter cannot be merged, since {cause}: `tapestry export --format peft` writes it alone"
        )


def _adapter_deltas(adapted_model: Any) -> dict[str, Read]:
    """Return a function for each adapted tensor that computes what the adapter adds to it, in float32.

    The keys are the tensors' names in a model without an adapter.
    """
    from peft.tuners.lora import LoraLayer

    adapted_model.requires_grad_(requires_grad=False)
    deltas: dict[str, Read] = {}
    for path, module in adapted_model.named_modules():
        if isinstance(module, LoraLayer):
            name = f"{path}.{getattr(module, 'parameter_name', 'weight')}".replace(".base_layer", "")
            deltas[name] = partial(cast("Any", module).get_delta_weight, "default")
    return deltas
