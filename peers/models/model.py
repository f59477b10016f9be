"""Builds a charter's model, which is any causal LM that `transformers` knows, and loads a base into it.

A *base* is the model's flat float32 vector. It holds the floating-point parameters in the order of their names
(`swarm.vector.flatten`).

A *router* is the part of a mixture-of-experts layer that chooses experts. Some balance their experts with a bias
that is a buffer, not a parameter. The config key `SHARES_BIAS` says that such biases are part of the base too.
"""

import json
import sys
from typing import Any

import torch
from torch import nn
from transformers import AutoConfig, PreTrainedModel
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.utils import logging as transformers_logging

from peers.data.shards.encoding import BYTE_VALUES
from peers.models.attention import attend_without_mask
from peers.models.experts import cast_experts
from peers.models.pretrained import new_causal_lm
from swarm.charter.model import SHARES_BIAS
from swarm.diloco.buffers import router_biases
from swarm.errors import ModelError, first_line
from swarm.vector.flatten import (
    named_parameters,
    scatter,
    trained_parameters,
)
from swarm.vector.grid import Readable

PIECE_ELEMENTS = 2**22
"""The number of elements of a tensor that are checked at once."""


def build(config_json: str, seed: int = 0) -> PreTrainedModel:
    """Build a causal LM with fresh weights, whose parameters are exactly the run's vector. Raises ModelError."""
    return with_shared_bias(build_to_train(config_json, seed))


def with_shared_bias(model: Any) -> Any:
    """Turn the routers' biases into frozen parameters if the config puts them in the vector, and return the model.

    A model that trains keeps them as buffers instead, because FSDP would round a parameter to 16 bits.
    """
    if getattr(model.config, SHARES_BIAS, None) is True:
        for slot in router_biases(model).values():
            setattr(slot.module, slot.attribute, nn.Parameter(slot.tensor, requires_grad=False))
    return model


def build_to_train(config_json: str, seed: int = 0) -> PreTrainedModel:
    """Build a causal LM with fresh weights from a `transformers` config, with the routers' biases as buffers.

    Raises:
        ModelError: transformers refuses the config.
    """
    transformers_logging.set_verbosity_error()
    try:
        fields = json.loads(config_json, object_hook=_decode_special_float)
        model_type = fields.pop("model_type")
    except ValueError, KeyError, AttributeError, TypeError:
        raise ModelError("the model config must be a JSON object with a model_type, such as llama") from None
    if not isinstance(model_type, str) or model_type not in CONFIG_MAPPING:  # its own message lists 600 types
        raise ModelError(f"transformers refuses the model config: it knows no model_type {model_type!r}")

    torch.manual_seed(seed)
    try:
        config = AutoConfig.for_model(model_type, **fields)
        model = new_causal_lm(config, torch.float32)
    except Exception as error:  # noqa: BLE001 - transformers has no base class for its refusals
        if sys.flags.optimize > 1:
            raise ModelError("transformers needs docstrings, which python -OO removes: use -O instead") from None
        raise ModelError(f"transformers refuses the model config: {first_line(error)}") from None
    if model.get_input_embeddings().weight.shape[0] < BYTE_VALUES:
        raise ModelError(f"the built-in trainer's tokens are bytes: give the config vocab_size {BYTE_VALUES} or more")

    attend_without_mask(model)
    cast_experts(model)
    return model


def vector_parameters(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters in the flat vector: the adapter's if the model has one, and otherwise all."""
    return trained_parameters(model) if hasattr(model, "peft_config") else named_parameters(model)


def load_vector(model: PreTrainedModel, vector_N: Readable) -> None:
    """Copy a flat base into a model. Raises ValueError if the base is another model's."""
    scatter(vector_N, vector_parameters(model))


def _decode_special_float(fields: dict[str, Any]) -> Any:
    """Decode {"__float__": "Infinity"}, which `transformers` writes because JSON has no infinity."""
    return float(fields["__float__"]) if fields.keys() == {"__float__"} else fields
