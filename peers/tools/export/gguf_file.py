"""Converts a `transformers` model folder to one file in GGUF, the format of llama.cpp, without quantising anything.

This module writes the file and its tensors, `gguf_model.py` the hyperparameters, and `gguf_vocabulary.py` the
tokenizer. Matrices keep their dtype, while norms and biases become float32. The tensors get llama.cpp's names and order
of rows, and only one is in memory at a time.
"""

import json
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import gguf
import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from peers.data.chat.stops import stop_tokens
from peers.models.files import CARD_NAME, front_matter
from peers.models.hub import weight_names
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN
from peers.provenance.withdrawn import AFFECTED_NOTICE
from peers.tools.export.gguf_model import ARCHITECTURES, add_hyperparameters, head_size, read_config, unsupported
from peers.tools.export.gguf_vocabulary import add_vocabulary
from swarm.errors import ModelError
from swarm.platform.files import remove_file

_FILE_TYPES = {
    "F32": gguf.LlamaFileType.ALL_F32,
    "F16": gguf.LlamaFileType.MOSTLY_F16,
    "BF16": gguf.LlamaFileType.MOSTLY_BF16,
}
_MAX_SETTING = 2**31
"""GGUF stores the sampling settings in 32 bits."""
EMBEDDING = "token_embd.weight"
_OUTPUT = "output.weight"
_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""The supported dtypes, by the name that both safetensors and GGUF give them."""
_COMPUTED_BUFFERS = (".rotary_emb.inv_freq", ".attention.bias", ".attention.masked_bias")
"""Buffers in older checkpoints, which every reader computes by itself."""


@dataclass(frozen=True)
class GgufSummary:
    """What a GGUF file says besides its tensors."""

    metadata: Mapping[str, Any]
    stops: list[int]
    """All tokens that end a generation, of which the file has room for three."""


def write_gguf(folder: Path, out: Path, *, name: str, is_private: bool = False) -> GgufSummary:
    """Write the model with its tokenizer, chat template, sampling settings and licence. A failure leaves no file.

    Args:
        folder: a model as `save_pretrained` writes it. If it has no tokenizer, its tokens are bytes.
        name: the model's display name.
        is_private: whether to mark the file as a member's own model.

    Raises:
        ModelError: llama.cpp would compute another model, or make other tokens.
        OSError: a file cannot be read or written.
    """
    config = read_config((folder / "config.json").read_bytes())
    tensors = list_tensors(folder, config)
    generation = _read_generation_settings(folder)

    writer = gguf.GGUFWriter(out, gguf.MODEL_ARCH_NAMES[ARCHITECTURES[config.model_type]])
    writer.add_type(gguf.GGUFType.MODEL)
    writer.add_name(re.sub(r"(?i)(phi)-?3", r"\1 3", name))  # llama.cpp would take "delphi-3" for a Phi-3, and fail
    writer.add_file_type(_FILE_TYPES[tensors[EMBEDDING].kind.name])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    card_path = folder / CARD_NAME
    card = card_path.read_bytes() if card_path.exists() else b""
    _add_card(writer, front_matter(card))
    # A GGUF is often passed on without its card.
    if AFFECTED_NOTICE.encode() in card:
        writer.add_description(f"This model {AFFECTED_NOTICE}.")
    if is_private:
        writer.add_string(DOMAIN_KEY, SOVEREIGN)
    _add_sampling(writer, generation)
    add_hyperparameters(writer, config)
    # GGUF keeps only the first three stop tokens, so their order matters.
    configured_stops = _as_list(generation.get("eos_token_id", config.eos_token_id))
    stops = [*stop_tokens(folder), *(token for token in configured_stops if isinstance(token, int))]
    add_vocabulary(writer, folder, config.vocab_size, stops)
    metadata = {key: entry.value for key, entry in writer.kv_data[0].items()}

    try:
        _write_file(writer, tensors.values())
    except BaseException:
        remove_file(out, missing_ok=True)
        raise
    return GgufSummary(metadata, stops)


def _write_file(writer: gguf.GGUFWriter, tensors: Collection[GgufTensor]) -> None:
    for tensor in tensors:
        writer.add_tensor_info(tensor.name, tensor.shape, np.dtype(np.void), tensor.size_bytes, raw_dtype=tensor.kind)
    with closing(writer):
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        assert writer.fout is not None
        (file,) = writer.fout
        writer.write_padding(file, file.tell())
        for tensor in tensors:
            # The writer's own method goes through numpy, whose errors do not mention a full disk.
            file.write(tensor.data())
            writer.write_padding(file, tensor.size_bytes)


def _read_generation_settings(folder: Path) -> dict[str, Any]:
    path = folder / "generation_config.json"
    try:
        return {key: value for key, value in json.loads(path.read_bytes()).items() if value is not None}
    except FileNotFoundError:
        return {}
    except ValueError, AttributeError:
        raise ModelError(f"the model's {path.name} is no JSON object: export with --format hf, and mend it") from None


def _add_sampling(writer: gguf.GGUFWriter, generation: Mapping[str, Any]) -> None:
    if not generation.get("do_sample"):
        generation = {**generation, "temperature": 0.0}  # greedy decoding
    adders: dict[str, Callable[[Any], None]] = {
        "temperature": writer.add_sampling_temp,
        "top_k": writer.add_sampling_top_k,
        "top_p": writer.add_sampling_top_p,
        "min_p": writer.add_sampling_min_p,
        "repetition_penalty": writer.add_sampling_penalty_repeat,
    }
    for key, add in adders.items():
        value = generation.get(key)
        if value is None:
            continue
        is_number = type(value) is int or (type(value) is float and key != "top_k")
        if not (is_number and abs(value) < _MAX_SETTING):
            raise ModelError(f"{key} in the model's generation_config.json is no usable number: mend it")
        add(value)


def _add_card(writer: gguf.GGUFWriter, card: Mapping[str, Any]) -> None:
    """Add the licence and the base models from the front matter of a model card."""

    def text(key: str) -> str:
        return ", ".join(map(str, _as_list(card.get(key))))

    writer.add_license(text("license"))  # the writer leaves empty texts out
    writer.add_license_name(text("license_name"))
    writer.add_license_link(text("license_link"))
    base_models = _as_list(card.get("base_model"))
    writer.add_base_model_count(len(base_models))
    for index, base_model in enumerate(base_models):
        owner, _, name = str(base_model).rpartition("/")
        writer.add_base_model_organization(index, owner)
        writer.add_base_model_name(index, name)


def _as_list(value: Any) -> list[Any]:
    """Return the values of a field that may have none, one, or a list of them."""
    if value is None:
        return []
    return cast("list[Any]", value) if isinstance(value, list) else [value]


@dataclass(frozen=True)
class GgufTensor:
    """A tensor of the GGUF file, whose values are read only when they are written."""

    name: str
    shape: tuple[int, ...]
    kind: gguf.GGMLQuantizationType
    read: Callable[[], torch.Tensor]

    @property
    def size_bytes(self) -> int:
        """The tensor's size in the file, without padding."""
        return math.prod(self.shape) * _DTYPES[self.kind.name].itemsize

    def data(self) -> memoryview:
        """Read the tensor, and return its bytes in the file's dtype."""
        return self.read().to(_DTYPES[self.kind.name]).contiguous().view(torch.uint8).numpy().data


def list_tensors(folder: Path, config: Any) -> dict[str, GgufTensor]:
    """Return all tensors that llama.cpp needs, by its names for them. Raises ModelError or OSError."""
    tensors: dict[str, GgufTensor] = {}
    try:
        for file_name in weight_names(folder):
            for tensor in _tensors_in_file(folder / file_name, config):
                tensors[tensor.name] = tensor
    except SafetensorError as error:
        raise ModelError(f"the weights in {folder} are damaged ({error}): export the model again") from None
    if EMBEDDING not in tensors or not (_OUTPUT in tensors or config.tie_word_embeddings):
        raise ModelError(f"the weights in {folder} lack an embedding: export the model again")

    if config.model_type == "gpt_neox":  # for the other architectures, llama.cpp ties the embeddings by itself
        tensors.setdefault(_OUTPUT, replace(tensors[EMBEDDING], name=_OUTPUT))
    if config.rope_parameters["rope_type"] == "llama3":
        name = "rope_freqs.weight"
        divisors = _llama3_divisors(config)
        tensors[name] = GgufTensor(name, tuple(divisors.shape), gguf.GGMLQuantizationType.F32, lambda: divisors)
    return tensors


def _tensors_in_file(path: Path, config: Any) -> Iterator[GgufTensor]:
    name_map = gguf.get_tensor_name_map(ARCHITECTURES[config.model_type], config.num_hidden_layers)
    with safe_open(path, "pt", backend="pread") as file:
        for key in file.offset_keys():
            if key.endswith(_COMPUTED_BUFFERS):
                continue
            name = name_map.get_name(key, try_suffixes=(".weight", ".bias"))
            stored = file.get_slice(key)
            shape = tuple(stored.get_shape())
            dtype = stored.get_dtype()
            if name is None or dtype not in _DTYPES:
                raise unsupported(f"models with the tensor {key} in {dtype}")
            # llama.cpp needs norms and biases in float32.
            kind = gguf.GGMLQuantizationType[dtype if len(shape) > 1 else "F32"]
            yield GgufTensor(name, shape, kind, partial(_read_tensor, path, key, config))


def _read_tensor(path: Path, key: str, config: Any) -> torch.Tensor:
    """Read a tensor, and put its rows into llama.cpp's order."""
    with safe_open(path, "pt", backend="pread") as file:  # Linux refuses to map a file larger than its memory
        tensor: torch.Tensor = file.get_tensor(key)
    layer = key.split(".")[-2]
    head_dim = head_size(config)
    if layer in ("q_proj", "k_proj") and ARCHITECTURES[config.model_type] is gguf.MODEL_ARCH.LLAMA:
        # RoPE pairs the two halves of a head in transformers, but neighbouring rows in llama.cpp.
        return tensor.unflatten(0, (-1, 2, head_dim // 2)).transpose(1, 2).flatten(0, 2)
    if layer == "query_key_value":
        # Rows are stored head by head. llama.cpp wants all queries, then all keys, then all values.
        return tensor.unflatten(0, (-1, 3, head_dim)).transpose(0, 1).flatten(0, 2)
    return tensor


def _llama3_divisors(config: Any) -> torch.Tensor:
    """Return by how much Llama 3 slows each RoPE frequency: 1 for short waves, `factor` for long ones, or a blend."""
    rope = config.rope_parameters
    head_dim = head_size(config)
    frequencies = torch.pow(rope["rope_theta"], -torch.arange(0, head_dim, 2, dtype=torch.float64) / head_dim)
    turns_per_context = frequencies * rope["original_max_position_embeddings"] / math.tau
    blend_range = rope["high_freq_factor"] - rope["low_freq_factor"]
    unscaled_share = ((turns_per_context - rope["low_freq_factor"]) / blend_range).clamp(0, 1)
    return 1 / (unscaled_share + (1 - unscaled_share) / rope["factor"])
