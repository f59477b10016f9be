"""Converts between a flat base, a `transformers` model and a model folder, with safetensors only and no foreign code.

A *base* is the run's flat float32 vector of parameters. An *outline* is a model without weights, with which a large
one can be loaded one parameter at a time (`outline.py`). The parameter `files` is a folder with the run's model files,
such as the tokenizer and the buffers, or None if it has none.

`transformers` renames, splits and fuses tensors between files and modules, so folders are read and written through it.
"""

import json
import os
from collections import Counter
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from transformers import GenerationConfig
from transformers.utils import logging as transformers_logging

from peers.models.files import BUFFERS_NAME, FLOAT32_NAME, GENERATION_NAME, put_files, put_stop_tokens
from peers.models.hub import CONFIG_NAME, weight_names
from peers.models.mapped import forget_pages, mapped_tensors
from peers.models.model import build, with_shared_bias
from peers.models.original_layout import read_layout
from peers.models.outline import Outline, Relocate, weightless
from peers.models.pretrained import load_causal_lm, load_config, new_causal_lm
from peers.models.progress import Notify, report_nothing
from peers.models.shard_writer import save_weights
from swarm.charter.model import SHARES_BIAS, Dtype, Model
from swarm.errors import ModelError, first_line
from swarm.vector.flatten import check_length, gather, named_parameters, tensor_spans, write_spans
from swarm.vector.grid import Readable

_SEQUENTIAL_LOAD_VARIABLE = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this environment variable, threads of transformers read all tensors ahead."""


def load_model(folder: Path) -> Any:
    """Load the model with exactly the folder's weights, in float32. Raises ModelError."""
    return with_shared_bias(_load_complete(folder, partial(load_causal_lm, folder)))


def load_mapped(folder: Path) -> Any:
    """Load a model whose weights are the pages of the folder's files, in their most common type. Raises ModelError."""
    tensors = stored_tensors(folder)
    float_elements = Counter[torch.dtype]()
    for tensor in tensors.values():
        float_elements[tensor.dtype] += tensor.numel() if tensor.is_floating_point() else 0
    return _load_from_tensors(folder, outline_of(folder), tensors, float_elements.most_common(1)[0][0])


def outline_of(folder: Path, *, shares_bias: bool | None = None) -> Outline:
    """Return the outline of a folder's model by its config, which `shares_bias` may override. Raises ModelError."""
    with _loading_errors(folder):
        config = load_config(folder)
        if shares_bias is not None:
            setattr(config, SHARES_BIAS, shares_bias)
        with torch.device("meta"):
            return Outline(lambda: with_shared_bias(new_causal_lm(config)))


def load_one_by_one(folder: Path, outline: Outline, relocate: Relocate) -> Any:
    """Load a model like `load_model`, but `relocate` each parameter before the next is read. Raises ModelError."""

    def load() -> Any:
        return with_shared_bias(_load_from_tensors(folder, outline, stored_tensors(folder), torch.float32))

    earlier_value = os.environ.get(_SEQUENTIAL_LOAD_VARIABLE)
    os.environ[_SEQUENTIAL_LOAD_VARIABLE] = "1"
    try:
        return outline.fill(load, relocate)
    except ValueError as error:
        raise ModelError(f"the config in {folder} does not give its weights' shapes ({error}): mend it") from None
    finally:
        if earlier_value is None:
            del os.environ[_SEQUENTIAL_LOAD_VARIABLE]
        else:
            os.environ[_SEQUENTIAL_LOAD_VARIABLE] = earlier_value


def without_memory(tensor: Tensor) -> Tensor:
    """Return zeros in a tensor's shape that all share one element."""
    return torch.zeros(()).expand(tensor.shape)


def buffers_in(folder: Path) -> dict[str, Tensor]:
    """Return the buffers of a folder's model, without holding all of its parameters. Raises ModelError."""
    outline = outline_of(folder)

    def drop_unless_tied(name: str, tensor: Tensor) -> Tensor:
        return tensor if name in outline.tied else without_memory(tensor)

    return buffers_of(load_one_by_one(folder, outline, drop_unless_tied))


def stored_tensors(folder: Path) -> dict[str, Tensor]:
    """Return the tensors of a folder's files, mapped into memory. Raises ModelError."""
    tensors: dict[str, Tensor] = {}
    for name in weight_names(folder):
        tensors |= mapped_tensors(folder / name)
    return tensors


def _load_from_tensors(folder: Path, outline: Outline, tensors: dict[str, Tensor], dtype: torch.dtype) -> Any:
    template = outline.model  # it gives the class, and that class's part of the config

    def load() -> tuple[Any, dict[str, Any]]:
        return template.from_pretrained(
            None,
            config=template.config,
            state_dict=tensors,
            dtype=dtype,
            trust_remote_code=False,
            use_kernels=False,
            output_loading_info=True,
        )

    model = _load_complete(folder, load)
    for tensor in tensors.values():
        forget_pages(tensor)  # transformers has read those that it converts
    return model


@contextmanager
def _loading_errors(folder: Path) -> Generator[None]:
    """Silence transformers, and turn any error of loading a folder into a ModelError."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    try:
        yield
    except SafetensorError as error:
        raise ModelError(f"the weights in {folder} are damaged ({error}): delete them, and get them again") from None
    except Exception as error:  # noqa: BLE001 - transformers has no base class for its refusals
        raise ModelError(f"transformers cannot load {folder}: {first_line(error)}") from None


def _load_complete(folder: Path, load: Callable[[], tuple[Any, dict[str, Any]]]) -> Any:
    """Return the model that `load` gives, unless its report shows missing or misshapen weights. Raises ModelError."""
    with _loading_errors(folder):
        model, report = load()
    missing = sorted((*report["missing_keys"], *map(str, report["mismatched_keys"])))
    if missing:
        raise ModelError(
            f"{folder} is not whole: {len(missing)} weights are missing or of another shape ({missing[0]})"
        )
    return model


def flatten_parameters(model: nn.Module) -> np.ndarray:
    """Return a copy of the model's parameters as a base, float32 [N]."""
    named = named_parameters(model)
    base_N = np.empty(sum(tensor.numel() for tensor in named.values()), np.float32)
    gather(named, base_N)
    return base_N


def buffers_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors that a checkpoint holds and a base does not: all but the floating-point parameters."""
    return {
        name: tensor
        for name, tensor in model.state_dict(keep_vars=True).items()
        if not (isinstance(tensor, nn.Parameter) and tensor.is_floating_point())
    }


def adopted_buffers(model: Model, files: Path | None) -> dict[str, Tensor]:
    """Return the buffers among a run's verified model files, if there are any."""
    if files is None or not model.files_digest or not (files / BUFFERS_NAME).exists():
        return {}
    return load_file(files / BUFFERS_NAME)


def model_from_base(config_json: str, base_N: Readable, buffers: Mapping[str, Tensor]) -> Any:
    """Build a model in evaluation mode whose parameters are views of a writable array, or copies of any other base.

    Raises:
        ValueError: The base is another model's.
    """
    with weightless():
        model: Any = build(config_json)
    named = named_parameters(model)
    check_length(named, base_N)

    for span in tensor_spans(named):
        if isinstance(base_N, np.ndarray) and base_N.flags.writeable:  # torch has no read-only tensors
            values = torch.from_numpy(base_N[span.start : span.stop])
        else:
            values = torch.empty(span.stop - span.start)
            write_spans(base_N, [replace(span, whole=values)])
        parameter = nn.Parameter(values.view(span.whole.shape), span.whole.requires_grad)
        torch.utils.swap_tensors(span.whole, parameter)  # in place, so that tied parameters stay tied

    model.load_state_dict(buffers, strict=False)
    return model.eval()


def with_settings(model: Any, files: Path | None) -> Any:
    """Give a model the generation settings of a folder if it has some, and return the model. Raises ModelError."""
    if files is not None:
        model.generation_config = generation_settings(files) or model.generation_config
    return model


def generation_settings(folder: Path) -> GenerationConfig | None:
    """Return a folder's generation settings, or None if it has none. Raises ModelError."""
    transformers_logging.set_verbosity_error()
    try:
        return GenerationConfig.from_pretrained(folder) if (folder / GENERATION_NAME).exists() else None
    except OSError, ValueError, TypeError:
        raise ModelError(f"{folder / GENERATION_NAME} holds no settings in UTF-8 JSON: mend it, or delete it") from None


def save_model(
    model: Model,
    base_N: Readable,
    files: Path | None,
    folder: Path,
    dtype: Dtype = "float32",
    notify: Notify = report_nothing,
) -> None:
    """Write a base as a folder that `transformers` loads, with all of the model's files. Raises OSError."""
    transformers_logging.disable_progress_bar()
    with weightless():
        skeleton: Any = build(model.config_json)
    skeleton.load_state_dict(adopted_buffers(model, files), strict=False)
    float32_names = ()
    if files is not None and (files / FLOAT32_NAME).exists():
        float32_names = json.loads((files / FLOAT32_NAME).read_bytes())

    skeleton.save_pretrained(folder, state_dict={})  # writes the configs, and removes the shards of an earlier model
    layout = read_layout(files) if model.files_digest else None
    save_weights(skeleton, base_N, folder, getattr(torch, dtype), float32_names, notify, layout)

    config = json.loads((folder / CONFIG_NAME).read_bytes())
    original = json.loads(model.config_json)
    has_original_tensors = layout is not None or original["model_type"] == config["model_type"]
    if model.checkpoint_digest and has_original_tensors:
        # A run that began from a checkpoint keeps that checkpoint's own config, which older libraries can also read.
        config = {"architectures": config["architectures"]} | original
    write_config(config, folder, dtype)

    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def write_config(config: dict[str, Any], folder: Path, dtype: str) -> None:
    """Write the config of a model folder whose weights have this dtype. Raises OSError."""
    config = _make_portable(config | {"dtype": dtype}, dtype)
    (folder / CONFIG_NAME).write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def make_config_portable(folder: Path, dtype: str) -> None:
    """Rewrite a folder's config so that transformers 4 computes the same model. Raises OSError."""
    write_config(json.loads((folder / CONFIG_NAME).read_bytes()), folder, dtype)


def save_tensors(tensors: Mapping[str, Tensor], path: Path) -> None:
    """Write one safetensors file. Raises OSError."""
    try:
        save_file(dict(tensors), path, {"format": "pt"})
    except SafetensorError as error:
        raise OSError(None, first_line(error), str(path)) from None


def _make_portable(config: dict[str, Any], dtype: str) -> dict[str, Any]:
    """Return a config that names the right dtype at every depth, and RoPE also as transformers 4 reads it."""
    portable: dict[str, Any] = {
        key: _make_portable(value, dtype) if isinstance(value, dict) else value for key, value in config.items()
    }
    for key in ("dtype", "torch_dtype"):
        if portable.get(key):
            portable[key] = dtype
    portable.pop("auto_map", None)  # it names code to run

    rope: dict[str, Any] = portable.get("rope_parameters") or {}
    if "rope_theta" in rope:  # without it at the top, transformers 4 silently takes 10,000
        portable.setdefault("rope_theta", rope["rope_theta"])
        if rope.get("rope_type", "default") != "default":
            portable.setdefault("rope_scaling", rope)
    return portable
