"""The loss of a causal language model. Where all logits at once would be too large, it is computed in pieces."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import LinearCrossEntropyOptions, functional

Loss = Callable[..., Any]
"""Arguments: a model, its tokens [B, L+1], and positions [B, L] of all tokens but the last if they do not count up."""

_LOGITS_SHARE = 0.1
"""Share of a device's memory: logits that would take more are never held at once."""
_COPIES = 3
"""Logits, their gradient, and the float32 copy of either."""
_SAMPLE = 8
"""Tokens on which a model's logits are compared with the output of its head."""


def causal_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Mean cross-entropy, in nats per token, of predicting each token from those before it; tokens [B, L+1].

    Args:
        positions_BL: of all tokens but the last; given if they do not simply count up.
    """
    return _cross_entropy(model(input_ids=tokens_BL[:, :-1], **_places(positions_BL)).logits, tokens_BL)


def causal_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """The same loss, from the logits of a few tokens at a time. Only for models with `has_plain_head`."""
    hidden_BLD = model.get_decoder()(input_ids=tokens_BL[:, :-1], **_places(positions_BL)).last_hidden_state
    return _cross_entropy_in_pieces(model, hidden_BLD, tokens_BL)


def routed_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """`causal_loss` plus the load-balancing term of a mixture of experts (arXiv 2101.03961), as in `transformers`."""
    output = model(input_ids=tokens_BL[:, :-1], **_places(positions_BL))
    return _cross_entropy(output.logits, tokens_BL) + _router_term(model, output)


def routed_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """The same loss, from the logits of a few tokens at a time. Only for models with `has_plain_head`."""
    output = model(input_ids=tokens_BL[:, :-1], logits_to_keep=1, output_hidden_states=True, **_places(positions_BL))
    return _cross_entropy_in_pieces(model, output.hidden_states[-1], tokens_BL) + _router_term(model, output)


def plain_loss(model: Any, *, router: bool = True) -> Loss:
    """The loss function that holds all logits at once. `router`: with the router's term, if the config asks for it."""
    return routed_loss if router and _setting(model, "output_router_logits") else causal_loss


def loss_for(model: Any, tokens: int, memory_bytes: int, *, router: bool = True) -> Loss:
    """The loss function for a model, a number of tokens in one pass, and a device's memory."""
    plain, head = plain_loss(model, router=router), getattr(model, "get_output_embeddings", lambda: None)()
    fits = head is None or _COPIES * 4 * tokens * head.weight.shape[0] <= _LOGITS_SHARE * memory_bytes
    if fits or not has_plain_head(model):
        return plain
    return routed_loss_in_pieces if plain is routed_loss else causal_loss_in_pieces


def has_plain_head(model: Any) -> bool:
    """Whether logits are exactly the last hidden states times the head's matrix: some models scale them."""
    if _setting(model, "final_logit_softcapping"):
        return False  # the small logits of fresh weights do not show a soft cap
    was_training = model.training
    model.eval()
    try:
        head, decoder = model.get_output_embeddings(), model.get_decoder()
        tokens_BL = torch.arange(_SAMPLE, device=head.weight.device).remainder(head.weight.shape[0])[None]
        with torch.no_grad():
            hidden_BLD = decoder(input_ids=tokens_BL).last_hidden_state
            return bool(torch.allclose(head(hidden_BLD), model(input_ids=tokens_BL).logits, rtol=1e-3, atol=1e-4))
    except (AttributeError, TypeError, RuntimeError):
        return False
    finally:
        model.train(was_training)


def _cross_entropy(logits_BLV: Tensor, tokens_BL: Tensor) -> Tensor:
    return functional.cross_entropy(logits_BLV.flatten(0, 1).float(), tokens_BL[:, 1:].flatten())


def _cross_entropy_in_pieces(model: Any, hidden_BLD: Tensor, tokens_BL: Tensor) -> Tensor:
    head = model.get_output_embeddings()
    weight_VD = head.weight.to(hidden_BLD.dtype)  # autocast casts weights for layers, but not for this function
    return functional.linear_cross_entropy(
        hidden_BLD.flatten(0, 1),
        weight_VD,
        tokens_BL[:, 1:].flatten(),
        linear_bias=None if head.bias is None else head.bias.to(hidden_BLD.dtype),
        options=LinearCrossEntropyOptions(),
    )


def _router_term(model: Any, output: Any) -> Tensor | float:
    """0 for routers that balance by a bias instead, such as DeepSeek's."""
    weight = _setting(model, "router_aux_loss_coef") or _setting(model, "aux_loss_coef") or 0.0
    return weight * output.get("aux_loss", 0.0)


def _setting(model: Any, name: str) -> Any:
    """A value of the language model's config; None if it has no such value."""
    config = getattr(model, "config", None)
    return getattr(getattr(config, "text_config", config), name, None)


def _places(positions_BL: Tensor | None) -> dict[str, Any]:
    """Arguments for positions. With a cache, `transformers` would ignore where documents begin."""
    return {} if positions_BL is None else {"position_ids": positions_BL, "use_cache": False}
