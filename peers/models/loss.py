"""The loss of a causal language model: the mean over the batch's targets (peers.data.masks), and 0 without any.

Where all logits at once would be too large, the loss is computed in pieces, which are slices of the vocabulary. The
forward pass keeps only each token's log-sum-exp, and the backward pass makes the logits again (as in arXiv 2411.09009).
So gradients are made after fp16's loss scale has arrived. Each row of the head is read once a pass, and its gradient is
written once. Products have autocast's precision. The softmax and all sums over pieces are float32.

In a compiled pass the model has a `compiler`, which fuses the work on logits: float32 ones then never reach memory.

Shapes: B sequences of L tokens, T tokens in all, D hidden values, V words, v words of one piece.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.data.masks import count_targets, ids_of, is_target
from peers.models.head import LogitTransform, call_without_head, has_plain_head
from peers.models.torch_modes import wide_product_dtype

Loss = Callable[..., Any]
"""Arguments: a model, its tokens [B, L+1], and positions [B, L] of all tokens but the last if they do not count up."""

_LOGITS_SHARE = 0.1
"""Share of a device's memory: logits that would take more are never held at once."""
_COPIES = 3
"""Logits, their gradient, and the float32 copy of either."""
VOCABULARY_PIECE = 4096
"""Words of one piece. It holds two float32 values for each word and token: 32 KiB a token."""
IGNORED = -100
"""In place of a target: the token has no loss."""


def causal_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Mean cross-entropy, in nats per token, of predicting each target from those before it; tokens [B, L+1].

    Args:
        positions_BL: of all tokens but the last; given if they do not simply count up.
    """
    return _compiler(model)(_cross_entropy)(model(**_inputs(tokens_BL, positions_BL)).logits, tokens_BL)


def causal_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """The same loss, from the logits of a few words at a time. Only for models with `has_plain_head`."""
    return _in_pieces(model, tokens_BL, positions_BL, lambda _: 0.0)


def routed_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """`causal_loss` plus the load-balancing term of a mixture of experts (arXiv 2101.03961), as in `transformers`."""
    output = model(**_inputs(tokens_BL, positions_BL))
    return _compiler(model)(_cross_entropy)(output.logits, tokens_BL) + _router_term(model, output)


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
    return routed_loss_in_pieces if plain is routed_loss else causal_loss_in_pieces


def single_sequence_loss(model: Any) -> Loss:
    """The loss function for single sequences of any length, without a router's term. Only targets get logits."""
    if not has_plain_head(model):
        return causal_loss

    def at_targets(model: Any, tokens_BL: Tensor) -> Tensor:
        def finish(_: Any, hidden_BLD: Tensor, head: nn.Linear, logits: LogitTransform) -> Tensor:
            targets_T = _targets(tokens_BL)
            counts_T = targets_T != IGNORED
            return _mean_in_pieces(model, hidden_BLD.flatten(0, 1)[counts_T], head, logits, targets_T[counts_T])

        return call_without_head(model, _inputs(tokens_BL, None), finish)

    return at_targets


def _compiler(model: Any) -> Callable[[Loss], Loss]:
    return vars(model).get("compiler") or (lambda function: function)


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

    def finish(output: Any, hidden_BLD: Tensor, head: nn.Linear, logits: LogitTransform) -> Tensor:
        return _mean_in_pieces(model, hidden_BLD.flatten(0, 1), head, logits, _targets(tokens_BL)) + term(output)

    return call_without_head(model, _inputs(tokens_BL, positions_BL), finish)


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


def _mean_in_pieces(
    model: Any, hidden_TD: Tensor, head: nn.Linear, logits: LogitTransform, targets_T: Tensor
) -> Tensor:
    """The mean loss [] of the targets, in nats; 0 if all are `IGNORED`."""
    hidden_TD = hidden_TD.to(wide_product_dtype(hidden_TD))
    losses_T: Any = _Pieces.apply(hidden_TD, head.weight, head.bias, targets_T, logits, _compiler(model))
    counts_T = targets_T != IGNORED
    # Without ignored tokens the divisor is exactly 1, so the result has the bits of a plain mean on every device.
    share = counts_T.sum().clamp(min=1) / targets_T.new_full((), len(targets_T))
    return losses_T.masked_fill(~counts_T, 0).mean() / share


class _Pieces(torch.autograd.Function):
    """Each token's loss [T]. Only single pieces are compiled: a compiler that saw all would keep their logits."""

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> Tensor:
        hidden_TD, weight_VD, bias_V, targets_T, ctx.logits, ctx.compiler = inputs
        total_T = torch.full_like(targets_T, -torch.inf, dtype=torch.float32)
        wanted_T = torch.full_like(total_T, torch.nan)  # stays for a target outside of the vocabulary
        for _, piece in _pieces(hidden_TD, weight_VD, bias_V, targets_T, ctx.logits):
            total_T, wanted_T = ctx.compiler(_Piece.added_to)(piece, total_T, wanted_T)
        ctx.save_for_backward(hidden_TD, weight_VD, bias_V, targets_T, total_T)
        return total_T - wanted_T

    @staticmethod
    def backward(ctx: Any, *of_losses: Tensor) -> tuple[Tensor | None, ...]:
        hidden_TD, weight_VD, bias_V, targets_T, total_T = ctx.saved_tensors
        of_hidden_TD = torch.zeros_like(hidden_TD, dtype=torch.float32)
        of_weight_VD = torch.empty_like(weight_VD) if ctx.needs_input_grad[1] else None
        of_bias_V = torch.empty_like(bias_V) if ctx.needs_input_grad[2] else None
        for words, piece in _pieces(hidden_TD, weight_VD, bias_V, targets_T, ctx.logits):
            of_products_Tv, of_bias_v = ctx.compiler(_Piece.gradients)(piece, total_T, of_losses[0])
            of_hidden_TD += of_products_Tv @ piece.weight_vD
            if of_weight_VD is not None:
                of_weight_VD[words] = of_products_Tv.T @ hidden_TD
            if of_bias_V is not None:
                of_bias_V[words] = of_bias_v
            del of_products_Tv  # before the next piece is made
        return of_hidden_TD, of_weight_VD, of_bias_V, None, None, None


class _Piece(NamedTuple):
    hidden_TD: Tensor
    weight_vD: Tensor
    bias_v: Tensor | None
    targets_T1: Tensor
    """Counted from the piece's first word, so that all pieces share compiled code."""
    logits: LogitTransform

    def added_to(self, total_T: Tensor, wanted_T: Tensor) -> tuple[Tensor, Tensor]:
        """Each token's log-sum-exp and its target's logit, from those of the earlier pieces."""
        logits_Tv, place_T1, is_here_T1 = self._computed()
        wanted_T = torch.where(is_here_T1[:, 0], logits_Tv.gather(1, place_T1)[:, 0], wanted_T)
        return torch.logaddexp(total_T, logits_Tv.logsumexp(1)), wanted_T

    def gradients(self, total_T: Tensor, of_losses_T: Tensor) -> tuple[Tensor, Tensor | None]:
        """Those of the head's products [T, v] and of its bias."""
        (piece_Tv, place_T1, is_here_T1), cap = self._computed(), self.logits.cap
        slope_Tv = piece_Tv.square().div_(-cap * cap).add_(1) if cap else None  # of tanh
        piece_Tv.sub_(total_T[:, None]).exp_()
        if torch.compiler.is_compiling():  # a scatter would split the fused kernel
            piece_Tv -= (torch.arange(len(self.weight_vD), device=piece_Tv.device) == self.targets_T1).float()
        else:
            piece_Tv.scatter_add_(1, place_T1, -is_here_T1.float())
        piece_Tv.mul_(self.logits.scale * of_losses_T[:, None])
        if slope_Tv is not None:
            piece_Tv.mul_(slope_Tv)
        del slope_Tv
        return piece_Tv.to(self.hidden_TD.dtype), None if self.bias_v is None else piece_Tv.sum(0)

    def _computed(self) -> tuple[Tensor, Tensor, Tensor]:
        """Float32 logits [T, v]; for each token a place among them, and whether its target is there."""
        logits_Tv = self.logits.of(functional.linear(self.hidden_TD, self.weight_vD, self.bias_v).float())
        place_T1 = self.targets_T1.clamp(0, len(self.weight_vD) - 1)
        return logits_Tv, place_T1, place_T1 == self.targets_T1


def _pieces(
    hidden_TD: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets_T: Tensor, logits: LogitTransform
) -> Iterator[tuple[slice, _Piece]]:
    for first in range(0, len(weight_VD), VOCABULARY_PIECE):
        words, dtype = slice(first, first + VOCABULARY_PIECE), hidden_TD.dtype
        head = weight_VD.detach()[words].to(dtype), None if bias_V is None else bias_V.detach()[words].to(dtype)
        yield words, _Piece(hidden_TD.detach(), *head, targets_T[:, None] - first, logits)
