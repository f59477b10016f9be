"""Makes models from a charter: any causal LM that `transformers` can build, and its flat vector.

Weights are read and written as safetensors only. The flat vector holds the floating-point parameters in the order of
their names (swarm.vector.flatten).
"""

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from transformers import AutoConfig, PreTrainedModel
from transformers.integrations.moe import ExpertsInterface, grouped_mm_experts_forward
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.utils import logging as transformers_logging

from peers.data.shards.encoding import BYTE_VALUES
from peers.models.attention import attend_without_mask
from peers.models.outline import Outline, Take, weightless
from peers.models.pretrained import new_causal_lm
from peers.models.torch_modes import product_dtype
from swarm.chain.run import outer_rule
from swarm.charter.manifest import Outer, Reduce
from swarm.charter.model import SHARES_BIAS
from swarm.diloco.buffers import router_biases
from swarm.errors import ModelError, first_line
from swarm.vector.digest import state_digest
from swarm.vector.flatten import (
    elements,
    named_parameters,
    scatter,
    schema,
    schema_digest,
    tensor_spans,
    trained_parameters,
)
from swarm.vector.grid import Grid, Readable, Vector
from swarm.vector.stored import StoredVector

PIECE_ELEMENTS = 2**22
"""So much of a tensor is checked at once."""
_QUICK_ELEMENTS = 2**26
"""Work on fewer elements is over before anybody asks for progress."""

Say = Callable[[str], None]
"""Gets the current work."""
AllocateBase = Callable[[int], Vector]
"""Gives room for a base of so many elements, such as `InitialStateWriter.room`."""
IN_MEMORY: AllocateBase = partial(np.empty, dtype=np.float32)
_EXPERTS_NAME = "tapestry"
_MATRICES = ("gate_up_proj", "up_proj", "down_proj")
_ROW_BYTES = 16
"""`grouped_mm` takes only rows of a multiple of these."""


def quiet(text: str) -> None:
    """The default for `Say`."""


@dataclass(frozen=True)
class InitialState:
    """A charter's data about its model, with the base itself."""

    base: np.ndarray
    """Float32 [N]."""
    parameters: int
    schema_digest: str
    state_digest: str


def build(config_json: str, seed: int = 0) -> PreTrainedModel:
    """A causal LM with fresh weights, whose parameters are the run's vector. Raises ModelError."""
    return with_shared_bias(build_to_train(config_json, seed))


def with_shared_bias(model: Any) -> Any:
    """Makes frozen parameters of the routers' biases, if the config says that they are in the vector.

    A model that trains keeps them as buffers, because FSDP would round a parameter to 16 bits.
    """
    for slot in router_biases(model).values() if getattr(model.config, SHARES_BIAS, None) is True else ():
        setattr(slot.module, slot.attribute, nn.Parameter(slot.tensor, requires_grad=False))
    return model


def build_to_train(config_json: str, seed: int = 0) -> PreTrainedModel:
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
    if not isinstance(model_type, str) or model_type not in CONFIG_MAPPING:  # its own message lists 600 types
        raise ModelError(f"transformers refuses the model config: it knows no model_type {model_type!r}")
    torch.manual_seed(seed)
    try:
        config = AutoConfig.for_model(model_type, **fields)
        model = new_causal_lm(config, torch.float32)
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


def initial_state(
    config_json: str, seed: int, outer: Outer, reduce: Reduce, allocate: AllocateBase = IN_MEMORY, say: Say = quiet
) -> InitialState:
    """State 0 of a new run: the weights of `build`. Raises ModelError, or as `room`."""
    outline = Outline(weightless()(partial(build, config_json)))
    base_N, take = new_base(outline.parameters, allocate, say)
    outline.fill(partial(build, config_json, seed), take)
    return state_from(base_N, outline.parameters, outer, reduce, say)


def state_of(
    named: Mapping[str, torch.Tensor],
    outer: Outer,
    reduce: Reduce,
    allocate: AllocateBase = IN_MEMORY,
    say: Say = quiet,
) -> InitialState:
    """State 0 from a copy of some tensors. Raises ModelError, or as `room`."""
    base_N, take = new_base(named, allocate, say)
    for name, tensor in named.items():
        take(name, tensor.detach())
    return state_from(base_N, named, outer, reduce, say)


def new_base(named: Mapping[str, torch.Tensor], room: AllocateBase, say: Say) -> tuple[Vector, Take]:
    """A base for tensors of these names and shapes, and a function that moves each to its place in there."""
    base_N = room(elements(schema(named.items())))
    at = {place.name: slice(place.start, place.stop) for place in tensor_spans(named)}
    done = progress_reporter(say, "making the first weights", base_N.size)

    def take(name: str, tensor: torch.Tensor) -> torch.Tensor:
        done(tensor.numel())
        return torch.from_numpy(base_N[at[name]]).view(tensor.shape).copy_(tensor) if name in at else tensor

    return base_N, take


def state_from(
    base_N: Vector, named: Mapping[str, torch.Tensor], outer: Outer, reduce: Reduce, say: Say
) -> InitialState:
    """State 0 from a base that holds these tensors. Raises ModelError."""
    return InitialState(
        base_N, base_N.size, schema_digest(schema(named.items())), initial_state_digest(base_N, outer, reduce, say)
    )


def vector_parameters(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """The parameters in the flat vector: the adapter's if the model has one, and else all."""
    return trained_parameters(model) if hasattr(model, "peft_config") else named_parameters(model)


def load_vector(model: PreTrainedModel, vector_N: Readable) -> None:
    """Puts a flat base into a model. Raises ValueError if the base is another model's."""
    scatter(vector_N, vector_parameters(model))


def progress_reporter(say: Say, work: str, total_elements: int) -> Callable[[int], None]:
    """A function that counts the elements that are done, and says their share."""
    count = 0

    def done(more: int) -> None:
        nonlocal count
        count += more
        if total_elements > _QUICK_ELEMENTS:
            say(f"{work}: {min(count / total_elements, 1):.0%}")

    return done


def initial_state_digest(base_N: Readable, outer: Outer, reduce: Reduce, say: Say = quiet) -> str:
    """The digest, in hex, of a base with an outer optimizer that has made no step.

    Raises:
        ModelError: the base holds a NaN or an infinity.
    """
    grid = Grid(base_N.size, reduce.chunk_elements)
    zeros = [StoredVector.zeros(grid, dtype=dtype) for dtype in outer_rule(outer).dtypes[1:]]
    return state_digest(grid, _Checked(base_N, progress_reporter(say, "hashing state 0", base_N.size)), zeros).hex()


@dataclass(frozen=True)
class _Checked:
    """A base whose slices are checked and counted on their way to the digest: a large one is read from the disk."""

    base_N: Readable
    done: Callable[[int], None]

    @property
    def size(self) -> int:
        return self.base_N.size

    def __getitem__(self, part: slice, /) -> Vector:
        values_n = self.base_N[part]
        if not np.isfinite(values_n).all():
            raise ModelError("the initial weights hold a NaN or an infinity")
        self.done(values_n.size)
        return values_n


def _special_float(fields: dict[str, Any]) -> Any:
    """JSON has no infinity, so `transformers` writes {"__float__": "Infinity"}."""
    return float(fields["__float__"]) if fields.keys() == {"__float__"} else fields


def cast_experts(model: Any) -> None:
    """Makes a model's experts, if it has any, compute in autocast's precision. Saved configs do not show it.

    `transformers` multiplies all experts at once with `grouped_mm`, which autocast does not know.
    """
    config = model.config.get_text_config()
    # Whenever gradients are needed, "auto" also chooses `grouped_mm`.
    if config._experts_implementation in ("auto", "grouped_mm"):
        model.set_experts_implementation({"" if config is model.config else "text_config": _EXPERTS_NAME})


class _Cast:
    """Experts whose matrices have another type."""

    def __init__(self, experts: nn.Module, dtype: torch.dtype) -> None:
        self._experts = experts
        self._dtype = dtype

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._experts, name)
        return found.to(self._dtype) if name in _MATRICES else found


def _experts_forward(experts: Any, *arguments: Any, **named: Any) -> Tensor:
    dtype = product_dtype(experts.down_proj)
    fits = all(size * dtype.itemsize % _ROW_BYTES == 0 for size in experts.down_proj.shape[1:])
    return grouped_mm_experts_forward(_Cast(experts, dtype) if fits else experts, *arguments, **named)  # pyright: ignore[reportArgumentType]


ExpertsInterface.register(_EXPERTS_NAME, _experts_forward)
