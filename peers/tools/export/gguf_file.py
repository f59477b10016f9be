"""Turns a transformers folder into one GGUF file, the format of llama.cpp. Nothing is quantised.

Matrices keep their dtype; norms and biases become float32. Tensors get llama.cpp's names and order of rows, and one
at a time is in memory.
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
from peers.tools.export.gguf_model import ARCHITECTURES, add_hyperparameters, head_size, read_config, unsupported
from peers.tools.export.gguf_vocabulary import add_vocabulary
from swarm.errors import ModelError

_FILE_TYPES = {
    "F32": gguf.LlamaFileType.ALL_F32,
    "F16": gguf.LlamaFileType.MOSTLY_F16,
    "BF16": gguf.LlamaFileType.MOSTLY_BF16,
}
EMBEDDING, _OUTPUT = "token_embd.weight", "output.weight"
_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""By the name that safetensors and GGUF both give them."""
_COMPUTED = (".rotary_emb.inv_freq", ".attention.bias", ".attention.masked_bias")
"""Buffers in older checkpoints, which every reader computes by itself."""


def write_gguf(folder: Path, out: Path, *, name: str) -> None:
    """Writes the model with tokenizer, chat template, sampling settings and licence. A failure leaves no file.

    Args:
        folder: as `save_pretrained` writes it. Without a tokenizer, tokens are bytes.
        name: name of the model, for people.

    Raises:
        ModelError: llama.cpp would compute another model, or make other tokens.
        OSError: a file cannot be read or written.
    """
    config = read_config((folder / "config.json").read_bytes())
    tensors, generation = tensors_of(folder, config), _generation_settings(folder)
    writer = gguf.GGUFWriter(out, gguf.MODEL_ARCH_NAMES[ARCHITECTURES[config.model_type]])
    writer.add_type(gguf.GGUFType.MODEL)
    writer.add_name(re.sub(r"(?i)(phi)-?3", r"\1 3", name))  # llama.cpp would take "delphi-3" for a Phi-3, and fail
    writer.add_file_type(_FILE_TYPES[tensors[EMBEDDING].kind.name])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    _add_card(writer, front_matter(card.read_bytes()) if (card := folder / CARD_NAME).exists() else {})
    _add_sampling(writer, generation if generation.get("do_sample") else generation | {"temperature": 0.0})
    add_hyperparameters(writer, config)
    named = _listed(generation.get("eos_token_id", config.eos_token_id))
    add_vocabulary(writer, folder, config.vocab_size, [*stop_tokens(folder), *named])  # only the first three have room
    try:
        _write(writer, tensors.values())
    except BaseException:
        out.unlink(missing_ok=True)
        raise


def _write(writer: gguf.GGUFWriter, tensors: Collection["Tensor"]) -> None:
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
            file.write(tensor.data())  # the writer's own way goes through numpy, whose errors do not name a full disk
            writer.write_padding(file, tensor.size_bytes)


def _generation_settings(folder: Path) -> dict[str, Any]:
    path = folder / "generation_config.json"
    try:
        return {key: value for key, value in json.loads(path.read_bytes()).items() if value is not None}
    except FileNotFoundError:
        return {}
    except (ValueError, AttributeError):
        raise ModelError(f"the model's {path.name} is no JSON object: export with --format hf, and mend it") from None


def _add_sampling(writer: gguf.GGUFWriter, generation: Mapping[str, Any]) -> None:
    adders = {
        "temperature": writer.add_sampling_temp,
        "top_k": writer.add_sampling_top_k,
        "top_p": writer.add_sampling_top_p,
        "min_p": writer.add_sampling_min_p,
        "repetition_penalty": writer.add_sampling_penalty_repeat,
    }
    for key, add in adders.items():
        if key in generation:
            add(generation[key])


def _add_card(writer: gguf.GGUFWriter, card: Mapping[str, Any]) -> None:
    def text(key: str) -> str:
        return ", ".join(map(str, _listed(card.get(key))))

    writer.add_license(text("license"))  # the writer leaves empty texts out
    writer.add_license_name(text("license_name"))
    writer.add_license_link(text("license_link"))
    bases = _listed(card.get("base_model"))
    writer.add_base_model_count(len(bases))
    for place, base in enumerate(bases):
        owner, _, name = str(base).rpartition("/")
        writer.add_base_model_organization(place, owner)
        writer.add_base_model_name(place, name)


def _listed(value: Any) -> list[Any]:
    """The values of a field that may have none, one, or a list of them."""
    if value is None:
        return []
    return cast("list[Any]", value) if isinstance(value, list) else [value]


@dataclass(frozen=True)
class Tensor:
    """A tensor of the GGUF file."""

    name: str
    shape: tuple[int, ...]
    kind: gguf.GGMLQuantizationType
    read: Callable[[], torch.Tensor]

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * _DTYPES[self.kind.name].itemsize

    def data(self) -> memoryview:
        return self.read().to(_DTYPES[self.kind.name]).contiguous().view(torch.uint8).numpy().data


def tensors_of(folder: Path, config: Any) -> dict[str, Tensor]:
    """All tensors that llama.cpp needs, by name. Raises ModelError or OSError."""
    try:
        found = {each.name: each for name in weight_names(folder) for each in _stored(folder / name, config)}
    except SafetensorError as error:
        raise ModelError(f"the weights in {folder} are damaged ({error}): export the model again") from None
    if EMBEDDING not in found or not (_OUTPUT in found or config.tie_word_embeddings):
        raise ModelError(f"the weights in {folder} lack an embedding: export the model again")
    if config.model_type == "gpt_neox":  # llama.cpp ties the others by itself
        found.setdefault(_OUTPUT, replace(found[EMBEDDING], name=_OUTPUT))
    if config.rope_parameters["rope_type"] == "llama3":
        name, divisors = "rope_freqs.weight", _llama3_divisors(config)
        found[name] = Tensor(name, tuple(divisors.shape), gguf.GGMLQuantizationType.F32, lambda: divisors)
    return found


def _stored(path: Path, config: Any) -> Iterator[Tensor]:
    names = gguf.get_tensor_name_map(ARCHITECTURES[config.model_type], config.num_hidden_layers)
    with safe_open(path, "pt", backend="pread") as file:
        for key in file.offset_keys():
            if key.endswith(_COMPUTED):
                continue
            name, stored = names.get_name(key, try_suffixes=(".weight", ".bias")), file.get_slice(key)
            shape, dtype = tuple(stored.get_shape()), stored.get_dtype()
            if name is None or dtype not in _DTYPES:
                raise unsupported(f"models with the tensor {key} in {dtype}")
            kind = gguf.GGMLQuantizationType[dtype if len(shape) > 1 else "F32"]  # llama.cpp wants norms and biases so
            yield Tensor(name, shape, kind, partial(_read, path, key, config))


def _read(path: Path, key: str, config: Any) -> torch.Tensor:
    with safe_open(path, "pt", backend="pread") as file:  # Linux refuses to map a file larger than its memory
        tensor: torch.Tensor = file.get_tensor(key)
    layer, size = key.split(".")[-2], head_size(config)
    if layer in ("q_proj", "k_proj") and ARCHITECTURES[config.model_type] is gguf.MODEL_ARCH.LLAMA:
        # RoPE pairs the two halves of a head in transformers, and neighbours in llama.cpp.
        return tensor.unflatten(0, (-1, 2, size // 2)).transpose(1, 2).flatten(0, 2)
    if layer == "query_key_value":
        # Rows are stored head by head. llama.cpp wants all queries, then all keys, then all values.
        return tensor.unflatten(0, (-1, 3, size)).transpose(0, 1).flatten(0, 2)
    return tensor


def _llama3_divisors(config: Any) -> torch.Tensor:
    """The factor by which each RoPE frequency is slowed: 1 for short waves, `factor` for long ones, a blend between."""
    rope, size = config.rope_parameters, head_size(config)
    frequencies = torch.pow(rope["rope_theta"], -torch.arange(0, size, 2, dtype=torch.float64) / size)
    turns = frequencies * rope["original_max_position_embeddings"] / math.tau
    kept = ((turns - rope["low_freq_factor"]) / (rope["high_freq_factor"] - rope["low_freq_factor"])).clamp(0, 1)
    return 1 / (kept + (1 - kept) / rope["factor"])
