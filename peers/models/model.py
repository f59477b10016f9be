"""Builds a charter's model, which is any causal LM that `transformers` knows, and a new run's initial weights.

A *base* is the model's flat float32 vector. It holds the floating-point parameters in the order of their names
(`swarm.vector.flatten`). Weights are read and written as safetensors only.

A *router* is the part of a mixture-of-experts layer that chooses experts. Some balance their experts with a bias
that is a buffer, not a parameter. The config key `SHARES_BIAS` says that such biases are part of the base too.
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
from peers.models.outline import Outline, Relocate, weightless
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
"""The number of elements of a tensor that are checked at once."""
_QUICK_ELEMENTS = 2**26
"""Work on fewer elements is so quick that it reports no progress."""

Notify = Callable[[str], None]
"""A function that reports the current work to the user."""
AllocateBase = Callable[[int], Vector]
"""A function that returns the memory for a base of the given length, in a file or in the process."""
IN_MEMORY: AllocateBase = partial(np.empty, dtype=np.float32)
_EXPERTS_NAME = "tapestry"
_EXPERT_MATRICES = ("gate_up_proj", "up_proj", "down_proj")
_ROW_ALIGNMENT_BYTES = 16
"""`grouped_mm` takes only rows whose size is a multiple of this."""


def report_nothing(text: str) -> None:
    """Report nothing. This is the default `Notify`."""


@dataclass(frozen=True)
class InitialState:
    """A run's initial weights, with the figures about them that its charter records."""

    base: np.ndarray
    """The weights, as float32 [N]."""
    parameters: int
    schema_digest: str
    state_digest: str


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
    except (ValueError, KeyError, AttributeError, TypeError):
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


def initial_state(
    config_json: str,
    seed: int,
    outer: Outer,
    reduce: Reduce,
    allocate: AllocateBase = IN_MEMORY,
    notify: Notify = report_nothing,
) -> InitialState:
    """Return the initial state with the random weights of `build`. Raises ModelError, or what `allocate` raises."""
    with weightless():
        outline = Outline(partial(build, config_json))
    base_N, relocate = allocate_base_for(outline.parameters, allocate, notify)
    outline.fill(partial(build, config_json, seed), relocate)
    return initial_state_of_base(base_N, outline.parameters, outer, reduce, notify)


def initial_state_of_tensors(
    named: Mapping[str, torch.Tensor],
    outer: Outer,
    reduce: Reduce,
    allocate: AllocateBase = IN_MEMORY,
    notify: Notify = report_nothing,
) -> InitialState:
    """Return the initial state with a copy of these tensors. Raises ModelError, or what `allocate` raises."""
    base_N, relocate = allocate_base_for(named, allocate, notify)
    for name, tensor in named.items():
        relocate(name, tensor.detach())
    return initial_state_of_base(base_N, named, outer, reduce, notify)


def allocate_base_for(
    named: Mapping[str, torch.Tensor], allocate: AllocateBase, notify: Notify
) -> tuple[Vector, Relocate]:
    """Allocate a base for tensors of these names and shapes.

    Returns:
        The base, and a function that copies a named tensor into it and returns the view of that copy.
    """
    base_N = allocate(elements(schema(named.items())))
    slices = {span.name: slice(span.start, span.stop) for span in tensor_spans(named)}
    count_done = progress_reporter(notify, "making the first weights", base_N.size)

    def relocate(name: str, tensor: torch.Tensor) -> torch.Tensor:
        count_done(tensor.numel())
        if name not in slices:
            return tensor
        return torch.from_numpy(base_N[slices[name]]).view(tensor.shape).copy_(tensor)

    return base_N, relocate


def initial_state_of_base(
    base_N: Vector, named: Mapping[str, torch.Tensor], outer: Outer, reduce: Reduce, notify: Notify
) -> InitialState:
    """Return the initial state for a base that already holds these tensors. Raises ModelError."""
    return InitialState(
        base=base_N,
        parameters=base_N.size,
        schema_digest=schema_digest(schema(named.items())),
        state_digest=initial_state_digest(base_N, outer, reduce, notify),
    )


def vector_parameters(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters in the flat vector: the adapter's if the model has one, and otherwise all."""
    return trained_parameters(model) if hasattr(model, "peft_config") else named_parameters(model)


def load_vector(model: PreTrainedModel, vector_N: Readable) -> None:
    """Copy a flat base into a model. Raises ValueError if the base is another model's."""
    scatter(vector_N, vector_parameters(model))


def progress_reporter(notify: Notify, work: str, total_elements: int) -> Callable[[int], None]:
    """Return a function that counts finished elements, and reports their share unless the work is quick."""
    done_elements = 0

    def count_done(new_elements: int) -> None:
        nonlocal done_elements
        done_elements += new_elements
        if total_elements > _QUICK_ELEMENTS:
            notify(f"{work}: {min(done_elements / total_elements, 1):.0%}")

    return count_done


def initial_state_digest(base_N: Readable, outer: Outer, reduce: Reduce, notify: Notify = report_nothing) -> str:
    """Return the digest, in hex, of a base together with an outer optimizer that has made no step.

    Raises:
        ModelError: The base holds a NaN or an infinity.
    """
    grid = Grid(base_N.size, reduce.chunk_elements)
    optimizer_state = [StoredVector.zeros(grid, dtype=dtype) for dtype in outer_rule(outer).dtypes[1:]]
    checked_N = _CheckedBase(base_N, progress_reporter(notify, "hashing the initial weights", base_N.size))
    return state_digest(grid, checked_N, optimizer_state).hex()


@dataclass(frozen=True)
class _CheckedBase:
    """A base whose slices are checked and counted on their way to the digest, so a large one is read only once."""

    base_N: Readable
    count_done: Callable[[int], None]

    @property
    def size(self) -> int:
        return self.base_N.size

    def __getitem__(self, part: slice, /) -> Vector:
        values_n = self.base_N[part]
        if not np.isfinite(values_n).all():
            raise ModelError("the initial weights hold a NaN or an infinity")
        self.count_done(values_n.size)
        return values_n


def _decode_special_float(fields: dict[str, Any]) -> Any:
    """Decode {"__float__": "Infinity"}, which `transformers` writes because JSON has no infinity."""
    return float(fields["__float__"]) if fields.keys() == {"__float__"} else fields


def cast_experts(model: Any) -> None:
    """Make a model's experts, if it has any, compute in autocast's precision. Saved configs do not show the change.

    `transformers` multiplies all experts at once with `grouped_mm`, which autocast does not know.
    """
    config = model.config.get_text_config()
    # Whenever gradients are needed, "auto" also chooses `grouped_mm`.
    if config._experts_implementation in ("auto", "grouped_mm"):
        config_key = "" if config is model.config else "text_config"
        model.set_experts_implementation({config_key: _EXPERTS_NAME})


class _CastExperts:
    """A proxy for a module of experts that casts its matrices to another type as they are read."""

    def __init__(self, experts: nn.Module, dtype: torch.dtype) -> None:
        self._experts = experts
        self._dtype = dtype

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._experts, name)
        return value.to(self._dtype) if name in _EXPERT_MATRICES else value


def _experts_forward(experts: Any, *arguments: Any, **named: Any) -> Tensor:
    dtype = product_dtype(experts.down_proj)
    is_aligned = all(size * dtype.itemsize % _ROW_ALIGNMENT_BYTES == 0 for size in experts.down_proj.shape[1:])
    module: Any = _CastExperts(experts, dtype) if is_aligned else experts
    return grouped_mm_experts_forward(module, *arguments, **named)


ExpertsInterface.register(_EXPERTS_NAME, _experts_forward)
