"""Makes models from a charter: any causal LM that `transformers` can build, and its flat vector.

Weights are read and written as safetensors only. The flat vector holds the floating-point parameters in the order of
their names (swarm.vector.flatten). A member's own checkpoint is adopted in the same order.
"""

import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.numpy import save_file
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel
from transformers.utils import logging as transformers_logging

from peers.data.shards.encoding import BYTE_VALUES
from peers.models.attention import attend_without_mask
from peers.models.experts import cast_experts
from swarm.charter.manifest import Outer, Reduce
from swarm.corpora.model_files import Files, as_tensors
from swarm.errors import ModelError, StateError, UsageError
from swarm.state.run import outer_rule
from swarm.vector.digest import state_digest
from swarm.vector.flatten import elements, gather, named_parameters, places, schema, schema_digest, trained_parameters
from swarm.vector.grid import Grid, Readable

PIECE_ELEMENTS = 2**22
"""So much of a base is read at once."""


@dataclass(frozen=True)
class State0:
    """A charter's data about its model, with the base itself."""

    base: np.ndarray
    """Float32 [N]."""
    parameters: int
    schema_digest: str
    state_digest: str


def build(config_json: str, seed: int = 0) -> PreTrainedModel:
    """A causal LM with fresh weights from a `transformers` config.

    Raises:
        ModelError: transformers refuses the config.
    """
    transformers_logging.set_verbosity_error()
    try:
        fields = json.loads(config_json, object_hook=_special_float)
        model_type = fields.pop("model_type")
    except (ValueError, KeyError, AttributeError, TypeError):
        raise ModelError("the model config must be a JSON object with a model_type, such as llama") from None
    torch.manual_seed(seed)
    try:
        config = AutoConfig.for_model(model_type, **fields)
        model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    except Exception as error:  # noqa: BLE001
        if sys.flags.optimize > 1:
            raise ModelError("transformers needs docstrings, which python -OO removes: use -O instead") from None
        # transformers has no base class for its refusals: KeyError, TypeError, ValueError, its own and torch's
        raise ModelError(f"transformers refuses the model config: {first_line(error)}") from None
    if model.get_input_embeddings().weight.shape[0] < BYTE_VALUES:
        raise ModelError(f"the built-in trainer's tokens are bytes: give the config vocab_size {BYTE_VALUES} or more")
    attend_without_mask(model)
    cast_experts(model)
    return model


def initial_state(config_json: str, seed: int, outer: Outer, reduce: Reduce) -> State0:
    """State 0 of a new run: seeded fresh weights. Raises ModelError."""
    return state_of(build(config_json, seed), outer, reduce)


def state_of(model: PreTrainedModel, outer: Outer, reduce: Reduce) -> State0:
    """State 0 from a model as it is. Raises ModelError."""
    return _state0(vector_parameters(model), outer, reduce)


def vector_parameters(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """The parameters in the flat vector: the adapter's if the model has one, and else all."""
    return trained_parameters(model) if hasattr(model, "peft_config") else named_parameters(model)


def adopted_state(path: Path, outer: Outer, reduce: Reduce) -> State0:
    """State 0 from a safetensors checkpoint that members bring themselves.

    Raises:
        UsageError: `path` does not exist.
        ModelError: the file is no safetensors file, or has no floating-point tensors.
    """
    if not path.is_file():
        raise UsageError(f"checkpoint {path} does not exist")
    try:
        tensors = load_file(path)
    except (SafetensorError, OSError) as error:
        raise ModelError(f"{path} is not a safetensors file: {first_line(error)}") from None
    named = {name: tensor for name, tensor in sorted(tensors.items()) if tensor.is_floating_point()}
    if not named:
        raise ModelError(f"{path} holds no floating-point tensor")
    return _state0(named, outer, reduce)


def write_state0(path: Path, base_N: np.ndarray, files: Files | None = None) -> None:
    """Writes state 0 as safetensors: a tensor named "base", and the model's files. Readable for all, like the charter.

    Raises:
        StateError: the disk refuses; nothing half-written is left.
    """
    try:
        save_file({"base": base_N} | as_tensors(files or {}), path)
        path.chmod(0o644)
    except (SafetensorError, OSError) as error:
        path.unlink(missing_ok=True)
        raise StateError(f"cannot write {path}: {first_line(error)}") from None


def load_vector(model: PreTrainedModel, vector_N: Readable) -> None:
    """Puts a flat base into a model. Raises ValueError if the base is another model's."""
    named = vector_parameters(model)
    require_length(named, vector_N)
    for place in places(named):
        read_into(place.tensor, vector_N, place.start)


def require_length(named: Mapping[str, torch.Tensor], vector_N: Readable) -> None:
    """Raises ValueError unless the vector has as many elements as the tensors together."""
    if vector_N.size != (due := sum(tensor.numel() for tensor in named.values())):
        raise ValueError(f"the parameters have {due} elements, the vector has {vector_N.size}")


def read_into(tensor: torch.Tensor, vector_N: Readable, start: int) -> torch.Tensor:
    """Fills a contiguous tensor of any dtype with the elements from `start` on, piece by piece. Returns it."""
    for piece_n in tensor.detach().view(-1).split(PIECE_ELEMENTS):
        piece_n.copy_(torch.tensor(vector_N[start : start + len(piece_n)]))
        start += len(piece_n)
    return tensor


def _state0(named: dict[str, torch.Tensor], outer: Outer, reduce: Reduce) -> State0:
    shapes = schema(named.items())
    base_N = np.empty(elements(shapes), np.float32)
    gather(named, base_N)
    if not np.isfinite(base_N).all():
        raise ModelError("the initial weights hold a NaN or an infinity")
    return State0(base_N, base_N.size, schema_digest(shapes), state0_digest(base_N, outer, reduce))


def state0_digest(base_N: np.ndarray, outer: Outer, reduce: Reduce) -> str:
    """The digest, in hex, of a base with an outer optimizer that has made no step."""
    zeros = tuple(np.zeros_like(base_N) for _ in range(outer_rule(outer).vectors))
    return state_digest(Grid(base_N.size, reduce.chunk_elements), base_N, zeros).hex()


def _special_float(fields: dict[str, Any]) -> Any:
    """JSON has no infinity, so `transformers` writes {"__float__": "Infinity"}."""
    return float(fields["__float__"]) if fields.keys() == {"__float__"} else fields


def first_line(error: BaseException) -> str:
    """The beginning of a library's message, for a sentence of ours."""
    return next(iter(str(error).splitlines()), type(error).__name__)
