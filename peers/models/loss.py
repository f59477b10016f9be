"""The loss of a causal language model: the mean over the batch's targets (peers.data.masks), and 0 without any.

Where all logits at once would be too large, the loss is computed in pieces, which are slices of the vocabulary. The
forward pass keeps only each token's log-sum-exp, and the backward pass makes the logits again (as in arXiv 2411.09009).
So gradients are made after fp16's loss scale has arrived. Each row of the head is read once a pass, and its gradient is
written once. Products have autocast's precision. The softmax and all sums over pieces are float32.

Shapes: B sequences of L tokens, T tokens in all, D hidden values, V words, v words of one piece.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.data.masks import count_targets, ids_of, is_target
from peers.models.head import Bypass, Logits, has_plain_head
from peers.models.torch_modes import wide_product_dtype

Loss = Callable[..., Any]
"""Arguments: a model, its tokens [B, L+1], and positions [B, L] of all tokens but the last if they do not count up."""

_LOGITS_SHARE = 0.1
"""Share of a device's memory: logits that would take more are never held at once."""
_COPIES = 3
"""Logits, their gradient, and the float32 copy of either."""
WORDS_AT_ONCE = 4096
"""Words of one piece. It holds two float32 values for each word and token: 32 KiB a token."""
IGNORED = -100
"""In place of a target: the token has no loss."""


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


def cross_entropy_in_pieces(hidden_TD: Tensor, head: nn.Linear, logits: Logits, targets_T: Tensor) -> Tensor:
    """The mean loss [] of the targets, in nats; 0 if all are `IGNORED`."""
    hidden_TD = hidden_TD.to(wide_product_dtype(hidden_TD))
    losses: Any = _opaque_losses if torch.compiler.is_compiling() else _Eager.apply
    losses_T, _ = losses(hidden_TD, head.weight, head.bias, targets_T, logits.scale, logits.cap)
    counts_T = targets_T != IGNORED
    # Without ignored tokens the divisor is exactly 1, so the result has the bits of a plain mean on every device.
    share = counts_T.sum().clamp(min=1) / targets_T.new_full((), len(targets_T))
    return losses_T.masked_fill(~counts_T, 0).mean() / share


def _losses(
    hidden_TD: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets_T: Tensor, scale: float, cap: float
) -> tuple[Tensor, Tensor]:
    """Each token's loss, and the log-sum-exp of its logits."""
    total_T = torch.full_like(targets_T, -torch.inf, dtype=torch.float32)
    wanted_T = torch.full_like(total_T, torch.nan)  # stays for a target outside of the vocabulary
    for words in _pieces(weight_VD):
        logits_Tv = _logits(hidden_TD, weight_VD[words].to(hidden_TD.dtype), bias_V, words, Logits(scale, cap))
        place_T1, is_here_T1 = _places(targets_T, words)
        wanted_T = torch.where(is_here_T1[:, 0], logits_Tv.gather(1, place_T1)[:, 0], wanted_T)
        total_T = torch.logaddexp(total_T, logits_Tv.logsumexp(1))
        del logits_Tv  # before the next piece is made
    return total_T - wanted_T, total_T


def _gradients(
    hidden_TD: Tensor,
    weight_VD: Tensor,
    bias_V: Tensor | None,
    targets_T: Tensor,
    total_T: Tensor,
    of_losses_T: Tensor,
    scale: float,
    cap: float,
    trained_words: int,
) -> tuple[Tensor, Tensor, Tensor]:
    """The gradients of hidden states, weight and bias. Without a bias the last is arbitrary.

    Args:
        trained_words: rows of the weight's gradient: V, or 0 for a frozen head.
    """
    of_hidden_TD, of_weight_VD, of_bias_V = _empty_gradients(hidden_TD, weight_VD, trained_words)
    of_hidden_TD.zero_()
    factor_T1 = scale * of_losses_T[:, None]
    for words in _pieces(weight_VD):
        weight_vD = weight_VD[words].to(hidden_TD.dtype)
        piece_Tv = _logits(hidden_TD, weight_vD, bias_V, words, Logits(scale, cap))
        slope_Tv = piece_Tv.square().div_(-cap * cap).add_(1) if cap else None  # of tanh
        place_T1, is_here_T1 = _places(targets_T, words)
        piece_Tv.sub_(total_T[:, None]).exp_().scatter_add_(1, place_T1, -is_here_T1.float()).mul_(factor_T1)
        if slope_Tv is not None:
            piece_Tv.mul_(slope_Tv)
        del slope_Tv
        if bias_V is not None:
            of_bias_V[words] = piece_Tv.sum(0)
        piece_Tv = piece_Tv.to(hidden_TD.dtype)
        of_hidden_TD += piece_Tv @ weight_vD
        if trained_words:
            of_weight_VD[words] = piece_Tv.T @ hidden_TD
        del piece_Tv
    return of_hidden_TD, of_weight_VD, of_bias_V


def _pieces(weight_VD: Tensor) -> list[slice]:
    words = len(weight_VD)
    return [slice(first, min(first + WORDS_AT_ONCE, words)) for first in range(0, words, WORDS_AT_ONCE)]


def _logits(hidden_TD: Tensor, weight_vD: Tensor, bias_V: Tensor | None, words: slice, logits: Logits) -> Tensor:
    """Float32 [T, v]."""
    bias_v = None if bias_V is None else bias_V[words].to(hidden_TD.dtype)
    return logits.of(functional.linear(hidden_TD, weight_vD, bias_v).float())


def _places(targets_T: Tensor, words: slice) -> tuple[Tensor, Tensor]:
    """For each token a place in the piece, and whether its target is there. No shape depends on the targets."""
    place_T1 = targets_T[:, None] - words.start
    inside_T1 = place_T1.clamp(0, words.stop - words.start - 1)
    return inside_T1, inside_T1 == place_T1


def _empty_losses(hidden_TD: Tensor, *_: Any) -> tuple[Tensor, Tensor]:
    losses_T = hidden_TD.new_empty(len(hidden_TD), dtype=torch.float32)
    return losses_T, torch.empty_like(losses_T)


def _empty_gradients(hidden_TD: Tensor, weight_VD: Tensor, *others: Any) -> tuple[Tensor, Tensor, Tensor]:
    of_hidden_TD = hidden_TD.new_empty(hidden_TD.shape, dtype=torch.float32)
    trained_words = others[-1]
    return of_hidden_TD, weight_VD.new_empty(trained_words, weight_VD.shape[1]), weight_VD.new_empty(len(weight_VD))


def _keep(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:
    *tensors, ctx.scale, ctx.cap = inputs
    ctx.save_for_backward(*tensors, output[1])


def _backward(gradients: Callable[..., Any], ctx: Any, of_losses_T: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
    saved, needed = ctx.saved_tensors, ctx.needs_input_grad[:3]
    made = gradients(*saved, of_losses_T, ctx.scale, ctx.cap, len(saved[1]) if needed[1] else 0)
    return *(each if is_needed else None for each, is_needed in zip(made, needed, strict=True)), None, None, None


class _Eager(torch.autograd.Function):
    """Runs on fake tensors operation by operation, so that a memory tracker sees the pieces."""

    forward: Any = staticmethod(_losses)
    setup_context: Any = staticmethod(_keep)
    backward: Any = staticmethod(partial(_backward, _gradients))


# The compiler gets both passes as opaque operators. Otherwise it would keep all logits instead of making them again.
_opaque_gradients = torch.library.custom_op("tapestry::gradients_in_pieces", _gradients, mutates_args=())
_opaque_gradients.register_fake(_empty_gradients)
_opaque_losses = torch.library.custom_op("tapestry::losses_in_pieces", _losses, mutates_args=())
_opaque_losses.register_fake(_empty_losses)
_opaque_losses.register_autograd(partial(_backward, _opaque_gradients), setup_context=_keep)
