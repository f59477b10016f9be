"""The loss of a causal language model: the mean over the batch's targets (`peers.data.masks`), or 0 without any.

A *target* is a token that the model is trained to predict, which a conversation's prompt is not. The *head* is the
linear layer that turns hidden states into logits.

Where all logits at once would be too large, the loss is computed in pieces, which are slices of the vocabulary. The
forward pass keeps only each token's log-sum-exp, and the backward pass computes the logits again (arXiv 2411.09009).
Gradients are therefore made after fp16's loss scale has arrived. Each row of the head is read once a pass, and its
gradient is written once. Products have autocast's precision, while the softmax and all sums over pieces are float32.

Under `using_compiler`, the work on logits is fused, so that float32 ones never reach memory.

Shapes: B sequences of L tokens, T tokens in all, D hidden values, a vocabulary of V, of which one piece has v.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional

from peers.data.masks import count_targets, ids_of, is_target
from peers.models.head import LogitTransform, call_without_head, has_plain_head
from peers.models.torch_modes import wide_product_dtype

Loss = Callable[..., Any]
"""A loss function. It takes a model, tokens [B, L+1], and optionally the positions [B, L] of all but the last."""

_MAX_LOGITS_SHARE = 0.1
"""Logits that would take more than this share of a device's memory are never held at once."""
_BYTES_PER_LOGIT = 3 * 4
"""Three float32 values: the logit, its gradient, and the float32 copy of either."""
VOCABULARY_PIECE = 4096
"""The rows of the head in one piece. A piece holds two float32 values for each row and token: 32 KiB a token."""
IGNORED = -100
"""The target of a token that has no loss."""


def causal_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return the mean cross-entropy, in nats, of predicting each target among tokens [B, L+1] from those before it.

    Args:
        positions_BL: The positions of all tokens but the last, if they do not simply count up.
    """
    cross_entropy = _compiler_of(model)(_cross_entropy)
    return cross_entropy(model(**_model_inputs(tokens_BL, positions_BL)).logits, tokens_BL)


def causal_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return `causal_loss`, computed piece by piece of the vocabulary. It needs a model that `has_plain_head`."""
    return _loss_in_pieces(model, tokens_BL, positions_BL, lambda _: 0.0)


def routed_loss(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return `causal_loss` plus a mixture of experts' load-balancing term (arXiv 2101.03961), as in `transformers`."""
    output = model(**_model_inputs(tokens_BL, positions_BL))
    cross_entropy = _compiler_of(model)(_cross_entropy)
    return cross_entropy(output.logits, tokens_BL) + _router_term(model, output)


def routed_loss_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return `routed_loss`, computed piece by piece of the vocabulary. It needs a model that `has_plain_head`."""
    return _loss_in_pieces(model, tokens_BL, positions_BL, lambda output: _router_term(model, output))


def plain_loss(model: Any, *, router: bool = True) -> Loss:
    """Return the loss function that holds all logits at once. With `router`, it has any term that the config wants."""
    return routed_loss if router and _config_value(model, "output_router_logits") else causal_loss


def loss_for(model: Any, tokens: int, memory_bytes: int, *, router: bool = True) -> Loss:
    """Return the loss function that suits a model, the number of tokens in one pass, and a device's memory."""
    plain = plain_loss(model, router=router)
    if not _needs_pieces(model, tokens, memory_bytes):
        return plain
    return routed_loss_in_pieces if plain is routed_loss else causal_loss_in_pieces


def token_nats(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return each token's cross-entropy [B, L], or 0 if it is no target. The arguments are those of `causal_loss`."""
    logits_TV = model(**_model_inputs(tokens_BL, positions_BL)).logits.flatten(0, 1).float()
    losses_T = functional.cross_entropy(logits_TV, _targets(tokens_BL), ignore_index=IGNORED, reduction="none")
    return losses_T.view(len(tokens_BL), -1)


def token_nats_in_pieces(model: Any, tokens_BL: Tensor, positions_BL: Tensor | None = None) -> Tensor:
    """Return `token_nats`, computed piece by piece of the vocabulary. It needs a model that `has_plain_head`."""

    def finish(_: Any, hidden_BLD: Tensor, head: nn.Linear, transform: LogitTransform) -> Tensor:
        targets_T = _targets(tokens_BL)
        # Only targets get logits. Fake tensors cannot tell which those are, so they stand for the costliest case.
        scored = slice(None) if is_fake(targets_T) else targets_T != IGNORED
        hidden_TD = hidden_BLD.flatten(0, 1)
        losses_T = torch.zeros_like(targets_T, dtype=torch.float32)
        losses_T[scored] = _token_losses_in_pieces(model, hidden_TD[scored], head, transform, targets_T[scored])
        return losses_T

    # FSDP warns if a model returns a view, so the losses get their shape only afterwards.
    losses_T = call_without_head(model, _model_inputs(tokens_BL, positions_BL), finish)
    return losses_T.view(len(tokens_BL), -1)


def token_nats_for(model: Any, tokens: int, memory_bytes: int) -> Loss:
    """Return the form of `token_nats` that suits a model, the tokens in one pass, and a device's memory."""
    return token_nats_in_pieces if _needs_pieces(model, tokens, memory_bytes) else token_nats


def _needs_pieces(model: Any, tokens: int, memory_bytes: int) -> bool:
    """Return whether all logits of a pass would take too much memory, and the model can do without them."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if head is None:
        return False
    logits_bytes = _BYTES_PER_LOGIT * tokens * head.weight.shape[0]
    return logits_bytes > _MAX_LOGITS_SHARE * memory_bytes and has_plain_head(model)


def single_sequence_loss(model: Any) -> Loss:
    """Return the loss function for single sequences of any length, without a router's term. Only targets get logits."""
    if not has_plain_head(model):
        return causal_loss

    def loss_at_targets(model: Any, tokens_BL: Tensor) -> Tensor:
        def finish(_: Any, hidden_BLD: Tensor, head: nn.Linear, transform: LogitTransform) -> Tensor:
            targets_T = _targets(tokens_BL)
            has_target_T = targets_T != IGNORED
            hidden_TD = hidden_BLD.flatten(0, 1)
            return _mean_in_pieces(model, hidden_TD[has_target_T], head, transform, targets_T[has_target_T])

        return call_without_head(model, _model_inputs(tokens_BL, None), finish)

    return loss_at_targets


@contextmanager
def using_compiler(model: Any, compiler: Callable[[Loss], Loss]) -> Generator[None]:
    """Make the losses of this module compile their work on a model's logits, for the duration of the context."""
    model.compiler = compiler
    try:
        yield
    finally:
        del model.compiler


def _compiler_of(model: Any) -> Callable[[Loss], Loss]:
    """Return the compiler that `using_compiler` has set, and otherwise the identity."""
    return vars(model).get("compiler") or (lambda function: function)


def _cross_entropy(logits_BLV: Tensor, tokens_BL: Tensor) -> Tensor:
    logits_TV = logits_BLV.flatten(0, 1).float()
    nats = functional.cross_entropy(logits_TV, _targets(tokens_BL), ignore_index=IGNORED, reduction="sum")
    return nats / count_targets(tokens_BL).clamp(min=1)


def _targets(tokens_BL: Tensor) -> Tensor:
    """Return the token to predict at each position [B * L], or `IGNORED`."""
    next_T = tokens_BL[:, 1:].flatten()
    return ids_of(next_T).masked_fill(~is_target(next_T), IGNORED)


def _loss_in_pieces(
    model: Any, tokens_BL: Tensor, positions_BL: Tensor | None, extra_term: Callable[[Any], Tensor | float]
) -> Tensor:
    """Return the cross-entropy, computed in pieces, plus `extra_term` of the model's output."""

    def finish(output: Any, hidden_BLD: Tensor, head: nn.Linear, transform: LogitTransform) -> Tensor:
        cross_entropy = _mean_in_pieces(model, hidden_BLD.flatten(0, 1), head, transform, _targets(tokens_BL))
        return cross_entropy + extra_term(output)

    return call_without_head(model, _model_inputs(tokens_BL, positions_BL), finish)


def _router_term(model: Any, output: Any) -> Tensor | float:
    """Return the weighted load-balancing loss. It is 0 for routers that balance by a bias, such as DeepSeek's."""
    weight = _config_value(model, "router_aux_loss_coef") or _config_value(model, "aux_loss_coef") or 0.0
    return weight * output.get("aux_loss", 0.0)


def _config_value(model: Any, name: str) -> Any:
    """Return a value of the language model's config, or None if it has no such value."""
    config = getattr(model, "config", None)
    return getattr(getattr(config, "text_config", config), name, None)


def _model_inputs(tokens_BL: Tensor, positions_BL: Tensor | None) -> dict[str, Any]:
    # A cache would hold all layers' keys, and make `transformers` ignore documents.
    inputs: dict[str, Any] = {"input_ids": ids_of(tokens_BL[:, :-1]), "use_cache": False}
    if positions_BL is not None:
        inputs["position_ids"] = positions_BL
    return inputs


def _mean_in_pieces(
    model: Any, hidden_TD: Tensor, head: nn.Linear, transform: LogitTransform, targets_T: Tensor
) -> Tensor:
    """Return the mean loss [] of the targets in nats, or 0 if all are `IGNORED`."""
    losses_T = _token_losses_in_pieces(model, hidden_TD, head, transform, targets_T)
    has_target_T = targets_T != IGNORED
    # Without ignored tokens the divisor is exactly 1, so the result has the bits of a plain mean on every device.
    target_share = has_target_T.sum().clamp(min=1) / targets_T.new_full((), len(targets_T))
    return losses_T.mean() / target_share


def _token_losses_in_pieces(
    model: Any, hidden_TD: Tensor, head: nn.Linear, transform: LogitTransform, targets_T: Tensor
) -> Tensor:
    """Return each token's loss [T] in nats, which is 0 where its target is `IGNORED`."""
    hidden_TD = hidden_TD.to(wide_product_dtype(hidden_TD))
    losses_T: Any = _PiecewiseLoss.apply(hidden_TD, head.weight, head.bias, targets_T, transform, _compiler_of(model))
    return losses_T.masked_fill(targets_T == IGNORED, 0)


class _PiecewiseLoss(torch.autograd.Function):
    """Computes each token's loss [T]. Only single pieces are compiled, since a graph of all would keep their logits."""

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> Tensor:
        hidden_TD, weight_VD, bias_V, targets_T, ctx.transform, ctx.compiler = inputs
        logsumexp_T = torch.full_like(targets_T, -torch.inf, dtype=torch.float32)
        target_logit_T = torch.full_like(logsumexp_T, torch.nan)  # stays NaN for a target outside the vocabulary
        for _, piece in _pieces(hidden_TD, weight_VD, bias_V, targets_T, ctx.transform):
            logsumexp_T, target_logit_T = ctx.compiler(_Piece.accumulate)(piece, logsumexp_T, target_logit_T)
        ctx.save_for_backward(hidden_TD, weight_VD, bias_V, targets_T, logsumexp_T)
        return logsumexp_T - target_logit_T

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        (grad_losses_T,) = grad_outputs
        hidden_TD, weight_VD, bias_V, targets_T, logsumexp_T = ctx.saved_tensors
        grad_hidden_TD = torch.zeros_like(hidden_TD, dtype=torch.float32)
        grad_weight_VD = torch.empty_like(weight_VD) if ctx.needs_input_grad[1] else None
        grad_bias_V = torch.empty_like(bias_V) if ctx.needs_input_grad[2] else None

        for rows, piece in _pieces(hidden_TD, weight_VD, bias_V, targets_T, ctx.transform):
            grad_products_Tv, grad_bias_v = ctx.compiler(_Piece.gradients)(piece, logsumexp_T, grad_losses_T)
            grad_hidden_TD += grad_products_Tv @ piece.weight_vD
            if grad_weight_VD is not None:
                grad_weight_VD[rows] = grad_products_Tv.T @ hidden_TD
            if grad_bias_V is not None:
                grad_bias_V[rows] = grad_bias_v
            del grad_products_Tv  # before the next piece is made
        return grad_hidden_TD, grad_weight_VD, grad_bias_V, None, None, None


class _Piece(NamedTuple):
    """A slice of the head, with all that is needed to compute its logits."""

    hidden_TD: Tensor
    weight_vD: Tensor
    bias_v: Tensor | None
    targets_T1: Tensor
    """The targets, counted from the piece's first row, so that all pieces share their compiled code."""
    transform: LogitTransform

    def accumulate(self, logsumexp_T: Tensor, target_logit_T: Tensor) -> tuple[Tensor, Tensor]:
        """Return each token's log-sum-exp and its target's logit, given those of the earlier pieces."""
        logits_Tv, index_T1, is_here_T1 = self._compute_logits()
        target_logit_T = torch.where(is_here_T1[:, 0], logits_Tv.gather(1, index_T1)[:, 0], target_logit_T)
        return torch.logaddexp(logsumexp_T, logits_Tv.logsumexp(1)), target_logit_T

    def gradients(self, logsumexp_T: Tensor, grad_losses_T: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return the gradients of the head's products [T, v] and of its bias [v]."""
        logits_Tv, index_T1, is_here_T1 = self._compute_logits()
        cap = self.transform.cap
        # A soft-capped logit is cap * tanh(x / cap), whose derivative is 1 - (logit / cap)**2.
        tanh_slope_Tv = logits_Tv.square().div_(-cap * cap).add_(1) if cap else None

        # The logits' gradient is the softmax minus the one-hot target. It is computed in the logits' memory.
        grad_Tv = logits_Tv.sub_(logsumexp_T[:, None]).exp_()
        if torch.compiler.is_compiling():  # a scatter would split the fused kernel
            grad_Tv -= (torch.arange(len(self.weight_vD), device=grad_Tv.device) == self.targets_T1).float()
        else:
            grad_Tv.scatter_add_(1, index_T1, -is_here_T1.float())

        grad_Tv.mul_(self.transform.scale * grad_losses_T[:, None])
        if tanh_slope_Tv is not None:
            grad_Tv.mul_(tanh_slope_Tv)
        del tanh_slope_Tv
        return grad_Tv.to(self.hidden_TD.dtype), None if self.bias_v is None else grad_Tv.sum(0)

    def _compute_logits(self) -> tuple[Tensor, Tensor, Tensor]:
        """Return the float32 logits [T, v], each token's target clamped to the piece, and whether it is really here."""
        logits_Tv = self.transform.apply_in_place(
            functional.linear(self.hidden_TD, self.weight_vD, self.bias_v).float()
        )
        index_T1 = self.targets_T1.clamp(0, len(self.weight_vD) - 1)
        return logits_Tv, index_T1, index_T1 == self.targets_T1


def _pieces(
    hidden_TD: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets_T: Tensor, transform: LogitTransform
) -> Iterator[tuple[slice, _Piece]]:
    """Yield each piece of the head in the type of the hidden states, with its rows."""
    for first in range(0, len(weight_VD), VOCABULARY_PIECE):
        rows = slice(first, first + VOCABULARY_PIECE)
        weight_vD = weight_VD.detach()[rows].to(hidden_TD.dtype)
        bias_v = None if bias_V is None else bias_V.detach()[rows].to(hidden_TD.dtype)
        yield rows, _Piece(hidden_TD.detach(), weight_vD, bias_v, targets_T[:, None] - first, transform)
