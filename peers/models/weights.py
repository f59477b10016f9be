"""Converts between a flat base, a model of `transformers`, and a model folder. Safetensors only; no foreign code runs.

`transformers` renames, splits and fuses tensors between files and modules. So folders are read and written through it.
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
from peers.models.model import Say, build, quiet, with_shared_bias
from peers.models.original_layout import read_layout
from peers.models.outline import Outline, Take, weightless
from peers.models.pretrained import load_causal_lm, load_config, new_causal_lm
from peers.models.shard_writer import save_weights
from swarm.charter.model import SHARES_BIAS, Dtype, Model
from swarm.errors import ModelError, first_line
from swarm.vector.flatten import check_length, gather, named_parameters, tensor_spans, write_spans
from swarm.vector.grid import Readable

_IN_TURN = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this variable, threads of transformers read all tensors ahead."""


def load_model(folder: Path) -> Any:
    """The model with exactly the folder's weights, in float32. Raises ModelError."""
    return with_shared_bias(_checked(folder, partial(load_causal_lm, folder)))


def load_mapped(folder: Path) -> Any:
    """The model whose weights are the pages of the folder's files, in the type of most of them. Raises ModelError."""
    tensors, elements = stored_tensors(folder), Counter[torch.dtype]()
    for each in tensors.values():
        elements[each.dtype] += each.numel() * each.is_floating_point()
    return _load_from(folder, outline_of(folder), tensors, elements.most_common(1)[0][0])


def outline_of(folder: Path, *, shares_bias: bool | None = None) -> Outline:
    """The outline of a folder's model, by its config; `shares_bias` overrides that. Raises ModelError."""
    with _refusals(folder):
        config = load_config(folder)
        if shares_bias is not None:
            setattr(config, SHARES_BIAS, shares_bias)
        with torch.device("meta"):
            return Outline(lambda: with_shared_bias(new_causal_lm(config)))


def load_each(folder: Path, outline: Outline, take: Take) -> Any:
    """As `load_model`, but `take` gets each parameter before the next one is read. Raises ModelError."""
    before = os.environ.get(_IN_TURN)
    os.environ[_IN_TURN] = "1"
    try:
        return outline.fill(
            lambda: with_shared_bias(_load_from(folder, outline, stored_tensors(folder), torch.float32)), take
        )
    except ValueError as error:
        raise ModelError(f"the config in {folder} does not give its weights' shapes ({error}): mend it") from None
    finally:
        os.environ.pop(_IN_TURN) if before is None else os.environ.update({_IN_TURN: before})


def without_memory(tensor: Tensor) -> Tensor:
    """Zeros of the same shape."""
    return torch.zeros(()).expand(tensor.shape)


def buffers_in(folder: Path) -> dict[str, Tensor]:
    """`buffers_of` a folder's model. Raises ModelError."""
    outline = outline_of(folder)
    return buffers_of(
        load_each(folder, outline, lambda name, each: each if name in outline.tied else without_memory(each))
    )


def stored_tensors(folder: Path) -> dict[str, Tensor]:
    """The tensors of a folder's files, mapped into memory. Raises ModelError."""
    return {key: each for name in weight_names(folder) for key, each in mapped_tensors(folder / name).items()}


def _load_from(folder: Path, outline: Outline, tensors: dict[str, Tensor], dtype: torch.dtype) -> Any:
    empty = outline.model  # it gives the class, and that class's part of the config

    def load() -> tuple[Any, dict[str, Any]]:
        return empty.from_pretrained(
            None,
            config=empty.config,
            state_dict=tensors,
            dtype=dtype,
            trust_remote_code=False,
            use_kernels=False,
            output_loading_info=True,
        )

    model = _checked(folder, load)
    for each in tensors.values():
        forget_pages(each)  # transformers has read those that it converts
    return model


@contextmanager
def _refusals(folder: Path) -> Generator[None]:
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    try:
        yield
    except SafetensorError as error:
        raise ModelError(f"the weights in {folder} are damaged ({error}): delete them, and get them again") from None
    except Exception as error:  # noqa: BLE001 - transformers has no base class for its refusals
        raise ModelError(f"transformers cannot load {folder}: {first_line(error)}") from None


def _checked(folder: Path, load: Callable[[], tuple[Any, dict[str, Any]]]) -> Any:
    with _refusals(folder):
        model, told = load()
    if missing := sorted((*told["missing_keys"], *map(str, told["mismatched_keys"]))):
        raise ModelError(
            f"{folder} is not whole: {len(missing)} weights are missing or of another shape ({missing[0]})"
        )
    return model


def flatten_parameters(model: nn.Module) -> np.ndarray:
    """A copy of the model's parameters as a base, float32 [N]."""
    named = named_parameters(model)
    base_N = np.empty(sum(tensor.numel() for tensor in named.values()), np.float32)
    gather(named, base_N)
    return base_N


def buffers_of(model: nn.Module) -> dict[str, Tensor]:
    """The tensors that a checkpoint holds and a base does not."""
    state = model.state_dict(keep_vars=True).items()
    return {name: each for name, each in state if not (isinstance(each, nn.Parameter) and each.is_floating_point())}


def adopted_buffers(model: Model, files: Path | None) -> dict[str, Tensor]:
    """The buffers among a run's verified model files."""
    if files is None or not model.files_digest or not (files / BUFFERS_NAME).exists():
        return {}
    return load_file(files / BUFFERS_NAME)


def model_from_base(config_json: str, base_N: Readable, buffers: Mapping[str, Tensor]) -> Any:
    """A model in evaluation mode. Its parameters are views of an array, and a copy of any other base.

    Raises:
        ValueError: the base is another model's.
    """
    with weightless():
        model: Any = build(config_json)
    named = named_parameters(model)
    check_length(named, base_N)
    for place in tensor_spans(named):
        if isinstance(base_N, np.ndarray) and base_N.flags.writeable:  # torch has no read-only tensors
            piece = torch.from_numpy(base_N[place.start : place.stop])
        else:
            piece = torch.empty(place.stop - place.start)
            write_spans(base_N, [replace(place, whole=piece)])
        view = nn.Parameter(piece.view(place.whole.shape), place.whole.requires_grad)
        torch.utils.swap_tensors(place.whole, view)  # in place, so that tied parameters stay tied
    model.load_state_dict(buffers, strict=False)
    return model.eval()


def with_settings(made: Any, files: Path | None) -> Any:
    """The same model, with a folder's generation settings if it has some. Raises ModelError."""
    if files is not None:
        made.generation_config = generation_settings(files) or made.generation_config
    return made


def generation_settings(folder: Path) -> GenerationConfig | None:
    """None if the folder has none. Raises ModelError."""
    transformers_logging.set_verbosity_error()
    try:
        return GenerationConfig.from_pretrained(folder) if (folder / GENERATION_NAME).exists() else None
    except (OSError, ValueError, TypeError):
        raise ModelError(f"{folder / GENERATION_NAME} holds no settings in UTF-8 JSON: mend it, or delete it") from None


def save_model(
    model: Model, base_N: Readable, files: Path | None, folder: Path, dtype: Dtype = "float32", say: Say = quiet
) -> None:
    """Writes a base as a folder that `transformers` loads, with all of the model's files. Raises OSError."""
    transformers_logging.disable_progress_bar()
    with weightless():
        made: Any = build(model.config_json)
    made.load_state_dict(adopted_buffers(model, files), strict=False)
    listed = None if files is None else files / FLOAT32_NAME
    kept = json.loads(listed.read_bytes()) if listed and listed.exists() else ()
    made.save_pretrained(folder, state_dict={})  # the configs; it also removes shards of an earlier model
    layout = read_layout(files) if model.files_digest else None
    save_weights(made, base_N, folder, getattr(torch, dtype), kept, say, layout)
    saved, original = json.loads((folder / CONFIG_NAME).read_bytes()), json.loads(model.config_json)
    # An adopted config stays in its authors' spelling, which older readers know.
    has_original_tensors = layout is not None or original["model_type"] == saved["model_type"]
    is_kept = bool(model.checkpoint_digest) and has_original_tensors
    write_config({"architectures": saved["architectures"]} | original if is_kept else saved, folder, dtype)
    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def write_config(config: dict[str, Any], folder: Path, dtype: Dtype) -> None:
    """Writes the config of a model folder whose weights have this dtype. Raises OSError."""
    config = _for_all_readers(config | {"dtype": dtype}, dtype)
    (folder / CONFIG_NAME).write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")


def save_tensors(tensors: Mapping[str, Tensor], path: Path) -> None:
    """Writes one safetensors file. Raises OSError."""
    try:
        save_file(dict(tensors), path, {"format": "pt"})
    except SafetensorError as error:
        raise OSError(None, first_line(error), str(path)) from None


def _for_all_readers(config: dict[str, Any], dtype: str) -> dict[str, Any]:
    """A config that names the dtype at every depth, and RoPE also as transformers 4 reads it."""
    found: dict[str, Any] = {
        key: _for_all_readers(value, dtype) if isinstance(value, dict) else value for key, value in config.items()
    }
    found |= {key: dtype for key in ("dtype", "torch_dtype") if found.get(key)}
    found.pop("auto_map", None)  # names code to run
    rope: dict[str, Any] = found.get("rope_parameters") or {}
    if "rope_theta" in rope:  # without it, such readers silently take 10,000
        found.setdefault("rope_theta", rope["rope_theta"])
        if rope.get("rope_type", "default") != "default":
            found.setdefault("rope_scaling", rope)
    return found
