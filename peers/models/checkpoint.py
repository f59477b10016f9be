"""Checks and digests a folder of open weights, as `transformers` writes it, and makes a run's initial state from it.

    config.json            any causal LM that `transformers` builds without remote code
    *.safetensors          whole or in shards with their index; pickle files are never read
    tokenizer.json ...     the tokenizer; without one the tokens are bytes, and the vocabulary has to be 256
    LICENSE ...            other files that belong to the model (`peers.models.files`)

A run that begins from such a folder is said to *adopt* it. Nothing is fetched, and no code from the folder is run.
A *router* chooses the experts in a mixture-of-experts layer, and some balance them with a bias that is no parameter.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from transformers.pytorch_utils import Conv1D

from peers.data.digests import files_digest
from peers.data.tokenizer import TOKENIZER_NAME, tokenizer_digest_of, tokenizer_files
from peers.data.tokens import read_tokenizer
from peers.models.dequantise import require_unquantised
from peers.models.dry_run import logits_of
from peers.models.files import BUFFERS_NAME, FLOAT32_NAME, ORIGINAL_CARD_NAME, licence_in, read_files, require_size
from peers.models.hub import CONFIG_NAME, INDEX_NAME, refuse_only_pickles
from peers.models.initial_state import (
    IN_MEMORY,
    AllocateBase,
    InitialState,
    allocate_base_for,
    initial_state_of_base,
    initial_state_of_tensors,
)
from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.frozen import forget_after_use, load_frozen
from peers.models.lora.frozen_sources import contents_in
from peers.models.lora.options import Lora
from peers.models.mapped import DTYPE_NAMES
from peers.models.model import BYTE_VALUES, PIECE_ELEMENTS, vector_parameters
from peers.models.original_layout import layout_of
from peers.models.outline import Outline
from peers.models.pretrained import head_settings, lacks_causal_lm
from peers.models.progress import Notify, report_nothing
from peers.models.shard_writer import saved_tensors
from peers.models.weights import buffers_of, generation_settings, load_one_by_one, outline_of, stored_tensors
from swarm.charter.manifest import Outer, Reduce
from swarm.charter.model import SHARES_BIAS, Adapter, Dtype, text_config
from swarm.charter.rules import MAX_CONFIG_BYTES
from swarm.corpora import contents, frozen
from swarm.corpora.model_files import UNTRAINED_NAME, max_untrained_bytes
from swarm.diloco.buffers import router_biases
from swarm.diloco.sketch import SKETCH_NAME, make_sketch
from swarm.errors import ModelError, UsageError
from swarm.vector.flatten import named_parameters

_DTYPES: dict[str, Dtype] = {"BF16": "bfloat16", "F16": "float16"}
_IGNORED_KEYS = ("_name_or_path", "transformers_version", "auto_map", SHARES_BIAS)
"""The keys of a config that say nothing about the model, or that name code to run."""
_NO_TOWER_WARNING = (
    "the run keeps only this checkpoint's language model, so exports will lack its vision tower: "
    "use `tapestry found --lora` if you need it"
)


@dataclass(frozen=True)
class Checkpoint:
    """What a charter records about an adopted checkpoint, together with the run's initial state."""

    config_json: str
    digest: str
    """The BLAKE3 digest, in hex, of the names and contents of config, weights and tokenizer."""
    tokenizer_digest: str
    """The same digest of the tokenizer alone. It is empty where tokens are bytes."""
    state: InitialState
    files: dict[str, bytes]
    """The files that every peer gets, by name."""
    licence: str
    dtype: Dtype
    """The type of most of the checkpoint's weights."""
    logits_LV: torch.Tensor | None
    """The checkpoint's own logits for the tokens of `peers.models.dry_run`, unless it stays frozen."""
    adapter: Adapter
    adapted: Any
    """The frozen model with its new adapter, as a peer loads it, or None without an adapter."""
    warnings: list[str]


def adopt(
    folder: Path,
    outer: Outer,
    reduce: Reduce,
    lora: Lora | None = None,
    allocate: AllocateBase = IN_MEMORY,
    notify: Notify = report_nothing,
    *,
    shares_bias: bool = False,
) -> Checkpoint:
    """Read a checkpoint folder for a new run.

    Args:
        lora: If it is given, the checkpoint's weights stay frozen, and the initial state is a new adapter.
        allocate: Provides the memory for the initial weights.
        shares_bias: Whether the initial state also holds the routers' biases, if the model has any.

    Raises:
        UsageError: The folder does not exist.
        ModelError: The folder has no safetensors, `transformers` cannot load its config or weights, or its tokenizer
            does not fit the weights.
        StateError: `allocate` failed.
    """
    if not folder.is_dir():
        raise UsageError(f"checkpoint {folder} does not exist")
    config = _read_config(folder)
    weight_files = _list_weight_files(folder)
    config |= head_settings(folder, config["model_type"])
    tokenizer_digest = _check_tokenizer(folder, config)
    files = read_files(folder)
    generation_settings(folder)  # only a check: transformers passes over a damaged file, and the charter would pin it
    dtype = _majority_dtype(folder / name for name in weight_files)

    if lora is None:
        outline = _outline_for_run(folder, config, shares_bias=shares_bias)
        base_N, relocate = allocate_base_for(outline.parameters, allocate, notify)
        model = load_one_by_one(folder, outline, relocate)
        adapter = Adapter()
        state = initial_state_of_base(base_N, outline.parameters, outer, reduce, notify)
        files |= _buffer_and_precision_files(model, dtype)
    else:
        model, adapter, frozen_files = _load_with_new_adapter(folder, lora)
        state = initial_state_of_tensors(vector_parameters(model), outer, reduce, allocate)
        files |= frozen_files
    require_size(sum(map(len, files.values())), folder)

    warnings: list[str] = []
    if lora is None and _is_only_language_model(model, config):
        # The other tensors, such as the vision tower's, travel in a file of their own, so exports can restore them.
        untrained = _untrained_file(folder, model, state.parameters)
        if untrained is None:
            warnings.append(_NO_TOWER_WARNING)
        else:
            files[UNTRAINED_NAME] = untrained
    if tokenizer_digest:
        _check_vocabulary(folder, model)

    return Checkpoint(
        config_json=json.dumps(config, separators=(",", ":")),
        digest=_checkpoint_digest(folder, weight_files),
        tokenizer_digest=tokenizer_digest,
        state=state,
        files=files,
        licence=licence_in(files.get(ORIGINAL_CARD_NAME, b"")),
        dtype=dtype,
        logits_LV=logits_of(model) if lora is None else None,
        adapter=adapter,
        adapted=None if lora is None else model,
        warnings=warnings,
    )


def _outline_for_run(folder: Path, config: dict[str, Any], *, shares_bias: bool) -> Outline:
    """Return the model without weights. If it has routers' biases and they are shared, note that in `config`."""
    shares_bias = shares_bias and bool(router_biases(outline_of(folder, shares_bias=False).model))
    if shares_bias:
        config[SHARES_BIAS] = True
    return outline_of(folder, shares_bias=shares_bias)


def _is_only_language_model(model: Any, config: dict[str, Any]) -> bool:
    """Return whether `transformers` has loaded only the language model of a checkpoint for text and images."""
    return "text_config" in config and model.config.model_type != config["model_type"]


def _list_weight_files(folder: Path) -> list[str]:
    names = sorted(path.name for path in folder.glob("*.safetensors"))
    if not names:
        refuse_only_pickles(str(folder), (path.name for path in folder.iterdir()))
        raise ModelError(f"{folder} holds no safetensors file: give the folder with the weights, or a Hugging Face id")
    return names


def _check_vocabulary(folder: Path, model: Any) -> None:
    embedded_tokens = int(model.get_input_embeddings().weight.shape[0])
    tokens = read_tokenizer(folder).size
    if tokens > embedded_tokens:
        raise ModelError(f"{folder}: its tokenizer has {tokens} tokens, its model {embedded_tokens}")


def _checkpoint_digest(folder: Path, weight_files: list[str]) -> str:
    names = [CONFIG_NAME, *weight_files, *tokenizer_files(folder)]
    if (folder / INDEX_NAME).is_file():
        names.append(INDEX_NAME)
    return files_digest(folder / name for name in sorted(names))


def _untrained_file(folder: Path, language_model: Any, parameters: int) -> bytes | None:
    """Return the file that restores a checkpoint's layout around its language model, or None if that is impossible."""
    layout = layout_of(language_model, stored_tensors(folder))
    meta_tensors = {name: tensor.to("meta") for name, tensor in saved_tensors(language_model).items()}
    exported_names = layout.converter(language_model)(meta_tensors).keys()
    has_plain_dtypes = all(tensor.dtype in DTYPE_NAMES for tensor in layout.untrained.values())
    if not (exported_names <= layout.trained_names and has_plain_dtypes):
        return None

    encoded = layout.encode()
    return encoded if len(encoded) <= max_untrained_bytes(parameters) else None


def _load_with_new_adapter(folder: Path, lora: Lora) -> tuple[Any, Adapter, dict[str, bytes]]:
    """Return the adapted model, its adapter's description, and two files by which peers verify the frozen weights."""
    model = load_frozen(folder)
    forget_after_use(model)
    targets = targets_in(model, lora.targets)
    encoded_contents = contents_in(folder)
    adapter = Adapter(
        rank=lora.rank,
        alpha=lora.alpha,
        targets=targets,
        frozen_digest=contents.digest_of(encoded_contents),
        frozen_parameters=sum(parameter.numel() for parameter in named_parameters(model).values()),
        frozen_bytes=contents.decode(encoded_contents).bytes,
    )
    frozen.decode(encoded_contents, adapter)  # only a check that peers will accept the contents

    transposed = {f"{name}.weight" for name, module in model.named_modules() if isinstance(module, Conv1D)}
    sketch = make_sketch(model, transposed)
    add_adapter(model, adapter, lora.seed)
    return model, adapter, {frozen.CONTENTS_NAME: encoded_contents, SKETCH_NAME: sketch}


def _read_config(folder: Path) -> dict[str, Any]:
    """Return the config of a causal LM that a run can adopt, without `_IGNORED_KEYS`. Raises ModelError."""
    path = folder / CONFIG_NAME
    if (folder / "adapter_config.json").exists():
        raise ModelError(f"{folder} holds an adapter: merge it with peft's merge_and_unload, and adopt the result")
    try:
        with path.open("rb") as file:
            data = file.read(MAX_CONFIG_BYTES + 1)
        fields: object = json.loads(data, parse_constant=lambda text: {"__float__": text})
    except OSError as error:
        raise ModelError(f"{path} cannot be read: {error.strerror}") from None
    except ValueError, RecursionError:
        raise ModelError(f"{path} is not JSON, or longer than {MAX_CONFIG_BYTES} bytes") from None
    if not isinstance(fields, dict) or not isinstance(fields.get("model_type"), str):  # pyright: ignore[reportUnknownMemberType]
        raise ModelError(f"{path} names no model_type")

    config = cast("dict[str, Any]", fields)
    model_type = config["model_type"]
    if lacks_causal_lm(model_type):
        raise ModelError(
            f"{folder} holds a {model_type} model, which is no causal language model. To train it in your own "
            "loop, write its weights with safetensors.torch.save_model(model, FILE), and give --adopt FILE"
        )
    require_unquantised(folder, config)
    return {name: value for name, value in config.items() if name not in _IGNORED_KEYS}


def _check_tokenizer(folder: Path, config: dict[str, Any]) -> str:
    """Return the digest of a folder's tokenizer, or "" for a model of bytes. Raises ModelError if it is neither."""
    digest = tokenizer_digest_of(folder)
    if digest and not (folder / TOKENIZER_NAME).is_file():
        raise ModelError(
            f"{folder} has a tokenizer but no {TOKENIZER_NAME}: load it once with transformers' AutoTokenizer and "
            "save it here with save_pretrained"
        )
    vocabulary = text_config(config).get("vocab_size")
    if not digest and vocabulary != BYTE_VALUES:
        raise ModelError(
            f"{folder} has no {TOKENIZER_NAME}, and its vocabulary of {vocabulary} is not that of bytes "
            f"({BYTE_VALUES}): put its tokenizer beside the weights"
        )
    return digest


def _majority_dtype(paths: Iterable[Path]) -> Dtype:
    """Return the dtype of most weights in these files. What a config claims about it is often wrong."""
    elements = Counter[Dtype]()
    for path in paths:
        try:
            with safe_open(path, "pt", backend="pread") as file:
                for tensor in map(file.get_slice, file.keys()):
                    is_float = "F" in tensor.get_dtype()  # old checkpoints also hold large masks
                    if is_float:
                        elements[_DTYPES.get(tensor.get_dtype(), "float32")] += math.prod(tensor.get_shape())
        except (SafetensorError, OSError) as error:
            raise ModelError(f"{path} is damaged ({error}): delete it, and get it again") from None
    dtype, _ = elements.most_common(1)[0]
    return dtype


def _buffer_and_precision_files(model: Any, dtype: Dtype) -> dict[str, bytes]:
    """Return the files with the model's buffers, and with the names of the tensors that `dtype` cannot hold exactly."""
    buffers = buffers_of(model)
    float32_names = [
        name
        for name, tensor in (named_parameters(model) | buffers).items()
        if tensor.is_floating_point() and not _is_exact_in(tensor, getattr(torch, dtype))
    ]

    files: dict[str, bytes] = {}
    if float32_names:
        files[FLOAT32_NAME] = json.dumps(float32_names).encode()
    if buffers:
        files[BUFFERS_NAME] = save({name: tensor.detach().clone().contiguous() for name, tensor in buffers.items()})
    return files


def _is_exact_in(tensor: torch.Tensor, dtype: torch.dtype) -> bool:
    pieces = tensor.detach().flatten().split(PIECE_ELEMENTS)
    return all(piece.to(dtype).to(piece.dtype).equal(piece) for piece in pieces)
