"""Turns a transformers folder into one GGUF file, the format of llama.cpp. Nothing is quantised.

Matrices keep their dtype; norms and biases become float32. One tensor at a time is in memory.
"""

import json
import re
from collections.abc import Collection, Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import yaml
from gguf import GGML_QUANT_VERSION, MODEL_ARCH_NAMES, GGUFType, GGUFWriter, LlamaFileType

from peers.tools.export.gguf_model import ARCHITECTURES, add_hyperparameters, read_config
from swarm.errors import ModelError

if TYPE_CHECKING:
    from peers.tools.export.gguf_tensors import Tensor

_FILE_TYPES = {"F32": LlamaFileType.ALL_F32, "F16": LlamaFileType.MOSTLY_F16, "BF16": LlamaFileType.MOSTLY_BF16}
_FRONT_MATTER = re.compile(r"\s*---\n(.*?)\n---", re.DOTALL)


def require_convertible(config_json: str) -> None:
    """Raises ModelError, with the remedy, unless GGUF is written for a model of this config."""
    read_config(config_json)


def write_gguf(folder: Path, out: Path, *, name: str) -> None:
    """Writes the model with tokenizer, chat template, sampling settings and licence. A failure leaves no file.

    Args:
        folder: as `save_pretrained` writes it. Without a tokenizer, tokens are bytes.
        name: name of the model, for people.

    Raises:
        ModelError: llama.cpp would compute another model, or make other tokens.
        OSError: a file cannot be read or written.
    """
    from peers.tools.export.gguf_tensors import EMBEDDING, tensors_of
    from peers.tools.export.gguf_vocabulary import add_vocabulary

    config = read_config((folder / "config.json").read_bytes())
    tensors, generation = tensors_of(folder, config), _generation_settings(folder)
    writer = GGUFWriter(out, MODEL_ARCH_NAMES[ARCHITECTURES[config.model_type]])
    writer.add_type(GGUFType.MODEL)
    writer.add_name(re.sub(r"(?i)(phi)-?3", r"\1 3", name))  # llama.cpp would take "delphi-3" for a Phi-3, and fail
    writer.add_file_type(_FILE_TYPES[tensors[EMBEDDING].kind.name])
    writer.add_quantization_version(GGML_QUANT_VERSION)
    _add_card(writer, _front_matter(folder))
    _add_sampling(writer, generation)
    add_hyperparameters(writer, config)
    add_vocabulary(writer, folder, config.vocab_size, _listed(generation.get("eos_token_id", config.eos_token_id)))
    try:
        _write(writer, tensors.values())
    except BaseException:
        out.unlink(missing_ok=True)
        raise


def _write(writer: GGUFWriter, tensors: "Collection[Tensor]") -> None:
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


def _add_sampling(writer: GGUFWriter, generation: Mapping[str, Any]) -> None:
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


def _front_matter(folder: Path) -> dict[str, Any]:
    """The fields at the top of the model card; none without a readable card."""
    try:
        found = _FRONT_MATTER.match((folder / "README.md").read_text(encoding="utf-8-sig", errors="replace"))
        fields: object = yaml.safe_load(found[1]) if found else None
    except (FileNotFoundError, yaml.YAMLError):
        return {}
    return cast("dict[str, Any]", fields) if isinstance(fields, dict) else {}


def _add_card(writer: GGUFWriter, card: Mapping[str, Any]) -> None:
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
