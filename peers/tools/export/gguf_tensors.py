"""The tensors of a transformers folder, with llama.cpp's names and order of rows. Each is read when its turn comes."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from gguf import MODEL_ARCH, GGMLQuantizationType, get_tensor_name_map
from safetensors import SafetensorError, safe_open

from peers.models.hub import weight_names
from peers.tools.export.gguf_model import ARCHITECTURES, head_size, not_written
from swarm.errors import ModelError

EMBEDDING, _OUTPUT = "token_embd.weight", "output.weight"
_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""By the name that safetensors and GGUF both give them."""
_COMPUTED = (".rotary_emb.inv_freq", ".attention.bias", ".attention.masked_bias")
"""Buffers in older checkpoints, which every reader computes by itself."""


@dataclass(frozen=True)
class Tensor:
    """A tensor of the GGUF file."""

    name: str
    shape: tuple[int, ...]
    kind: GGMLQuantizationType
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
        found[name] = Tensor(name, tuple(divisors.shape), GGMLQuantizationType.F32, lambda: divisors)
    return found


def _stored(path: Path, config: Any) -> Iterator[Tensor]:
    names = get_tensor_name_map(ARCHITECTURES[config.model_type], config.num_hidden_layers)
    with safe_open(path, "pt", backend="pread") as file:
        for key in file.offset_keys():
            if key.endswith(_COMPUTED):
                continue
            name, stored = names.get_name(key, try_suffixes=(".weight", ".bias")), file.get_slice(key)
            shape, dtype = tuple(stored.get_shape()), stored.get_dtype()
            if name is None or dtype not in _DTYPES:
                raise not_written(f"models with the tensor {key} in {dtype}")
            kind = GGMLQuantizationType[dtype if len(shape) > 1 else "F32"]  # llama.cpp wants norms and biases so
            yield Tensor(name, shape, kind, partial(_read, path, key, config))


def _read(path: Path, key: str, config: Any) -> torch.Tensor:
    with safe_open(path, "pt", backend="pread") as file:  # Linux refuses to map a file larger than its memory
        tensor: torch.Tensor = file.get_tensor(key)
    layer, size = key.split(".")[-2], head_size(config)
    if layer in ("q_proj", "k_proj") and ARCHITECTURES[config.model_type] is MODEL_ARCH.LLAMA:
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
