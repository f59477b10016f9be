"""Builds and trains a new run's model briefly as a peer will, so that any failure reaches the founder first."""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from safetensors.torch import load
from torch import Tensor

from peers.models.files import BUFFERS_NAME
from peers.models.loss import plain_loss
from peers.models.model import PIECE_ELEMENTS
from peers.models.packing import within_documents
from peers.models.weights import model_from_base
from swarm.charter.manifest import Charter
from swarm.charter.model import context_of
from swarm.errors import ModelError, first_line
from swarm.node.lifecycle.heap import return_freed
from swarm.vector.flatten import named_parameters, schema, schema_digest

_TOKENS = (101, 32, 115, 116, 97, 110, 100, 108)
"""A few tokens that every vocabulary has."""
_MAX_GRADIENT_ELEMENTS = 2**26
"""The backward pass goes through larger tensors, such as embeddings, but makes no gradient for them."""


def logits_of(model: Any, tokens: tuple[int, ...] = _TOKENS) -> Tensor:
    """Return a model's logits [L, V] for a few tokens. Raises ModelError."""
    try:
        with torch.no_grad():
            return model(input_ids=torch.tensor([tokens]), use_cache=False).logits[0]
    except Exception as error:  # noqa: BLE001 - transformers has no base class for its refusals
        raise _untrainable(f"its forward pass fails ({first_line(error)})") from None


def try_model(charter: Charter, base_N: np.ndarray, files: Mapping[str, bytes], adopted_LV: Tensor | None) -> None:
    """Build a charter's model on the flat weights `base_N`, and make one forward and backward pass. Raises ModelError.

    Args:
        adopted_LV: The `logits_of` the adopted checkpoint, which a peer's model must reproduce.
    """
    try:
        buffers = load(files[BUFFERS_NAME]) if BUFFERS_NAME in files else {}
        model = model_from_base(charter.model.config_json, base_N, buffers)
    except (ValueError, RuntimeError) as error:
        raise _untrainable(f"its config does not give its weights' shapes ({first_line(error)})") from None

    if schema_digest(schema(named_parameters(model).items())) != charter.model.schema_digest:
        raise _untrainable("its config does not give its weights' names")
    if adopted_LV is not None and not _are_close(logits_of(model), adopted_LV):
        raise _untrainable("built from its config, it computes other logits than its checkpoint")
    try_step(model, charter.training.sequence_length)


def try_step(model: Any, length: int) -> None:
    """Check that a model is causal, takes sequences of `length`, and has finite gradients. Raises ModelError."""
    # In a causal model, the logits of the first two tokens do not depend on the order of the others.
    tail_reversed = (*_TOKENS[:2], *reversed(_TOKENS[2:]))
    if not _are_close(logits_of(model, tail_reversed)[:2], logits_of(model)[:2]):
        raise _untrainable("it looks at later tokens, so it is no causal language model")
    _require_context(model, length)

    try:
        is_finite = _has_finite_gradients(model, length)
    except Exception as error:  # noqa: BLE001 - as above
        raise _untrainable(f"a training step fails ({first_line(error)})") from None
    if not is_finite:
        raise _untrainable("its gradients are not finite")


def _require_context(model: Any, length: int) -> None:
    """Refuse sequences that exceed a table of learned positions. RoPE works beyond the config's context."""
    context = context_of(model.config.to_dict())
    if context is None or length <= context:
        return

    if "position_ids" in inspect.signature(model.forward).parameters:
        with torch.no_grad(), suppress(IndexError, RuntimeError):
            model(input_ids=torch.tensor([_TOKENS[:2]]), position_ids=torch.tensor([[length - 2, length - 1]]))
            return
    raise ModelError(f"this model has {context:,} positions: give --sequence-length {context} or less")


def _has_finite_gradients(model: Any, length: int) -> bool:
    """Make a backward pass, dropping each gradient at once, since a founder's machine may not hold them all."""
    finite: list[bool] = []

    def check_and_drop(parameter: Tensor) -> None:
        if parameter.grad is not None:
            finite.extend(bool(piece.isfinite().all()) for piece in parameter.grad.flatten().split(PIECE_ELEMENTS))
        parameter.grad = None
        return_freed(parameter.nbytes)

    for parameter in model.train().parameters():
        if parameter.numel() > _MAX_GRADIENT_ELEMENTS:
            parameter.requires_grad_(requires_grad=False)
        if parameter.requires_grad:
            parameter.register_post_accumulate_grad_hook(check_and_drop)

    loss = within_documents(model, plain_loss(model), boundary=_TOKENS[3])
    loss(model, torch.tensor([_TOKENS[: length + 1]])).backward()
    return all(finite)


def _are_close(actual_LV: Tensor, expected_LV: Tensor) -> bool:
    tolerance = max(1e-4, 4 * torch.finfo(actual_LV.dtype).eps)
    return bool((actual_LV - expected_LV).abs().max() <= tolerance * expected_LV.abs().max())


def _untrainable(cause: str) -> ModelError:
    return ModelError(f"peers cannot train this model, since {cause}: take another model, or mend its config")
