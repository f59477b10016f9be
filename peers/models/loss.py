"""The loss of a causal language model. Where all logits at once would be too large, it is computed in pieces.

Every loss is the mean over the batch's targets (peers.data.masks), and 0 for a batch without any.
"""

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn
from torch.nn import functional

from peers.data.masks import count_targets, ids_of, is_target
from peers.models.cross_entropy import IGNORED, cross_entropy_in_pieces
from peers.models.head import Bypass, Logits, has_plain_head

Loss = Callable[..., Any]
"""Arguments: a model, its tokens [B, L+1], and positions [B, L] of all tokens but the last if they do not count up."""

_LOGITS_SHARE = 0.1
"""Share of a device's memory: logits that would take more are never held at once."""
_COPIES = 3
"""Logits, their gradient, and the float32 copy of either."""


def causal_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Mean cross-entropy, in nats per token, of predicting each target from those before it; tokens [B, L+1].

    Args:
        positions_BL: of all tokens but the last; given if they do not simply count up.
    """
    return _cross_entropy(model(**_inputs(tokens_BL, positions_BL)).logits, tokens_BL)


def causal_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """The same loss, from the logits of a few words at a time. Only for models with `has_plain_head`."""
    return _in_pieces(model, tokens_BL, positions_BL, lambda _: 0.0)


def routed_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """`causal_loss` plus the load-balancing term of a mixture of experts (arXiv 2101.03961), as in `transformers`."""
    output = model(**_inputs(tokens_BL, positions_BL))
    return _cross_entropy(output.logits, tokens_BL) + _router_term(model, output)


def routed_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """The same loss, from the logits of a few words at a time. Only for models with `has_plain_head`."""
    return _in_pieces(model, tokens_BL, positions_BL, lambda output: _router_term(model, output))


def plain_loss(model: Any, *, router: bool = True) -> Loss:
    """The loss function that holds all logits at once. `router`: with the router's term, if the config asks for it."""
    return routed_loss if router and _setting(model, "output_router_logits") else causal_loss


def loss_for(model: Any, tokens: int, memory_bytes: int, *, router: bool = True) -> Loss:
    """The loss function for a model, a number of tokens in one pass, and a device's memory."""
    plain, head = plain_loss(model, router=router), getattr(model, "get_output_embeddings", lambda: None)()
    fits = head is None or _COPIES * 4 * tokens * head.weight.shape[0] <= _LOGITS_SHARE * memory_bytes
    if fits or not has_plain_head(model):
        return plain
    Bypass.of(model)  # now, since the first call may be a compiled one
    return routed_loss_in_pieces if plain is routed_loss else causal_loss_in_pieces


def loss_of_one(model: Any) -> Loss:
    """The loss function for single sequences of any length, without a router's term. Only targets get logits."""
    if not has_plain_head(model):
        return causal_loss
    bypass = Bypass.of(model)

    def at_targets(model: Any, tokens_BL: Tensor) -> Tensor:
        def finish(_: Any, hidden_BLD: Tensor, head: nn.Linear, logits: Logits) -> Tensor:
            targets_T = _targets(tokens_BL)
            counts_T = targets_T != IGNORED
            return cross_entropy_in_pieces(hidden_BLD.flatten(0, 1)[counts_T], head, logits, targets_T[counts_T])

        return bypass.call(model, _inputs(tokens_BL, None), finish)

    return at_targets


def _cross_entropy(logits_BLV: Tensor, tokens_BL: Tensor) -> Tensor:
    logits_TV = logits_BLV.flatten(0, 1).float()
    nats = functional.cross_entropy(logits_TV, _targets(tokens_BL), ignore_index=IGNORED, reduction="sum")
    return nats / count_targets(tokens_BL).clamp(min=1)


def _targets(tokens_BL: Tensor) -> Tensor:
    """The word to predict at each place [B * L], or `IGNORED`."""
    next_T = tokens_BL[:, 1:].flatten()
    return ids_of(next_T).masked_fill(~is_target(next_T), IGNORED)


def _in_pieces(
    model: Any, tokens_BL: Tensor, positions_BL: Tensor | None, term: Callable[[Any], Tensor | float]
) -> Tensor:
    """The cross-entropy, plus a term of the model's output."""

    def finish(output: Any, hidden_BLD: Tensor, head: nn.Linear, logits: Logits) -> Tensor:
        return cross_entropy_in_pieces(hidden_BLD.flatten(0, 1), head, logits, _targets(tokens_BL)) + term(output)

    return Bypass.of(model).call(model, _inputs(tokens_BL, positions_BL), finish)


def _router_term(model: Any, output: Any) -> Tensor | float:
    """0 for routers that balance by a bias instead, such as DeepSeek's."""
    weight = _setting(model, "router_aux_loss_coef") or _setting(model, "aux_loss_coef") or 0.0
    return weight * output.get("aux_loss", 0.0)


def _setting(model: Any, name: str) -> Any:
    """A value of the language model's config; None if it has no such value."""
    config = getattr(model, "config", None)
    return getattr(getattr(config, "text_config", config), name, None)


def _inputs(tokens_BL: Tensor, positions_BL: Tensor | None) -> dict[str, Any]:
    """A model's arguments. A cache would hold all layers' keys, and make `transformers` ignore documents."""
    places = {} if positions_BL is None else {"position_ids": positions_BL}
    return {"input_ids": ids_of(tokens_BL[:, :-1]), "use_cache": False} | places
