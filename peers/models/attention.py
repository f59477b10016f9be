"""Gives `transformers` models a causal attention that stays inside packed documents, without a mask of L x L values.

Training text is *packed*: one sequence holds several documents, whose tokens must not attend to each other.

`transformers` asks one registered function for a mask, and hands the result to another one in every layer. Our "mask"
only says where documents begin. With padding or a cache, both functions fall back to those of `sdpa`. The models get
text, never images. `attention_kernels.py` computes the attention, with FlashAttention's *varlen* kernel where it can.

Under `torch.compile`, the attention is a custom operator with its own backward pass, which ends this file.

Shapes: B sequences of L tokens, T = B x L; H heads of queries and K of keys and values, each of E values.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.masking_utils import AttentionMaskInterface, sdpa_mask
from transformers.modeling_utils import AttentionInterface

from peers.models.attention_kernels import attend_by_spans, attend_sdpa, attend_varlen, has_varlen, varlen_gradients
from peers.models.torch_modes import autograd_in_operator, product_dtype

MASKLESS = frozenset(
    {"llama", "mistral", "mixtral", "qwen2", "qwen3", "qwen3_moe", "olmo2", "olmo3", "olmoe", "apertus", "smollm3"}
    | {"gemma3_text", "gemma4_text", "granite", "phi3", "deepseek_v3", "gpt_neox", "gpt2"}
)
"""The model types whose layers pass the mask on unread, and have no soft cap, sinks or bias in their attention."""
_NEED_THE_MASK = ("attention_dropout", "attn_pdrop", "num_kv_shared_layers")
"""The settings that rule a model out. Gemma 4 slices the mask for its layers with shared keys."""
_NAME = "tapestry"


class _Documents(NamedTuple):
    """What layers get in place of a mask. The fields are arguments of `attend`."""

    begins_BL: Tensor
    window: int


def attend_without_mask(model: Any) -> None:
    """Switch a `MASKLESS` model to this attention, if its settings allow that. Saved configs do not show the change."""
    config = model.config.get_text_config()
    if config.model_type in MASKLESS and not any(getattr(config, name, 0) for name in _NEED_THE_MASK):
        config_key = "" if config is model.config else "text_config"
        model.set_attn_implementation({config_key: _NAME})


def _mask(**request: Any) -> _Documents | Tensor | None:
    """The mask function that `transformers` calls once in a forward pass."""
    length = request["q_length"]
    has_cache = request["kv_length"] != length
    has_padding = request.get("attention_mask") is not None
    has_custom_pattern = request.get("use_vmap") or "allow_is_bidirectional_skip" in request
    if has_cache or has_padding or has_custom_pattern:
        return sdpa_mask(**request)

    window = request.get("local_size") or 0
    if request["allow_is_causal_skip"]:
        # Each sequence is one document. Compiled layers need the same kind of argument all the same.
        begins_BL = (torch.arange(length, device="cpu") == 0).repeat(request["batch_size"], 1)
    else:
        begins_BL = _begins(request["mask_function"], request["batch_size"], length, request["device"])
    return _Documents(begins_BL, window if window < length else 0)


def _begins(can_see: Callable[..., Tensor], rows: int, length: int, device: torch.device) -> Tensor:
    """Return, on the CPU, which tokens [B, L] begin a document: those that cannot see the token before them."""
    rows_B1 = torch.arange(rows, device=device)[:, None]
    positions_L = torch.arange(length, device=device)
    continues_BL = can_see(rows_B1, 0, positions_L, (positions_L - 1).clamp(min=0)) & (positions_L > 0)
    return (~continues_BL).expand(rows, length).cpu()  # waits for the device, once in a forward pass


def _attention(
    module: nn.Module, query_BHLE: Tensor, key_BKLE: Tensor, value_BKLE: Tensor, attention_mask: Any, **options: Any
) -> tuple[Tensor, None]:
    """The attention function that `transformers` calls in every layer."""
    if not isinstance(attention_mask, _Documents):
        return sdpa_attention_forward(module, query_BHLE, key_BKLE, value_BKLE, attention_mask, **options)

    key_size = query_BHLE.shape[-1]
    value_size = value_BKLE.shape[-1]
    dtype = product_dtype(query_BHLE)
    query_BLHE, key_BLKE, value_BLKE = (
        _pad_heads(heads.transpose(1, 2).to(dtype), max(key_size, value_size))
        for heads in (query_BHLE, key_BKLE, value_BKLE)
    )
    scale = options.get("scaling") or key_size**-0.5
    output_BLHE = attend(query_BLHE, key_BLKE, value_BLKE, *attention_mask, scale)
    return output_BLHE[..., :value_size].contiguous(), None


def _pad_heads(heads: Tensor, size: int) -> Tensor:
    """Pad heads with zeros to `size`. Fused kernels need values of the keys' size, and DeepSeek's are shorter."""
    return heads if heads.shape[-1] == size else functional.pad(heads, (0, size - heads.shape[-1]))


AttentionMaskInterface.register(_NAME, _mask)
AttentionInterface.register(_NAME, _attention)


def attend(
    query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, begins_BL: Tensor | None, window: int, scale: float
) -> Tensor:
    """Return the output [B, L, H, E] of causal attention inside documents.

    Args:
        begins_BL: True for the first token of every sequence and document, on the CPU. If it is None, each sequence is
            one document.
        window: The number of tokens that a query sees, including its own, or 0 for all.
    """
    compute: Any = _opaque_attend if torch.compiler.is_compiling() else _attend
    output_BLHE, _ = compute(query_BLHE, key_BLKE, value_BLKE, begins_BL, window, scale)
    return output_BLHE


def _attend(
    query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, begins_BL: Tensor | None, window: int, scale: float
) -> tuple[Tensor, Tensor]:
    """Return the output, and the log-sum-exp [H, T] of the scores, which has meaningful values only with varlen."""
    rows, length, heads, size = query_BLHE.shape
    borders = _borders(begins_BL, rows, length)
    logsumexp_HT = _empty_logsumexp(query_BLHE)
    flat_inputs = (tensor.flatten(0, 1) for tensor in (query_BLHE, key_BLKE, value_BLKE))
    is_one_document_a_row = len(borders) == rows + 1

    if has_varlen(query_BLHE.device, query_BLHE.dtype, heads, key_BLKE.shape[2], size):
        output_THE, logsumexp_HT = attend_varlen(flat_inputs, borders, window, scale)
    elif is_one_document_a_row and not window:
        return attend_sdpa(query_BLHE, key_BLKE, value_BLKE, None, scale).contiguous(), logsumexp_HT
    else:
        output_THE = attend_by_spans(flat_inputs, borders, window, scale)
    return output_THE.unflatten(0, (rows, length)).contiguous(), logsumexp_HT


def _borders(begins_BL: Tensor | None, rows: int, length: int) -> list[int]:
    """Return each document's first position among the T flattened tokens, followed by T."""
    if begins_BL is None or is_fake(begins_BL):
        return list(range(0, rows * length + 1, length))
    return [*begins_BL.flatten().nonzero().flatten().tolist(), rows * length]


def _gradients(tensors: list[Tensor], begins_BL: Tensor | None, window: int, scale: float) -> list[Tensor]:
    """Return the gradients of queries, keys and values.

    Args:
        tensors: The output's gradient, followed by the three inputs and the two outputs of `_attend`.
    """
    grad_output_BLHE, query_BLHE, key_BLKE, value_BLKE, _, logsumexp_HT = tensors
    rows, length, heads, size = query_BLHE.shape
    if has_varlen(query_BLHE.device, query_BLHE.dtype, heads, key_BLKE.shape[2], size):
        flat = [*(tensor.flatten(0, 1) for tensor in tensors[:-1]), logsumexp_HT]
        gradients = varlen_gradients(flat, _borders(begins_BL, rows, length), window, scale)
        return [gradient.unflatten(0, (rows, length)).contiguous() for gradient in gradients]

    # The other kernels share no form for what their backward passes need, so the forward pass is repeated.
    with autograd_in_operator():
        leaves = [tensor.detach().requires_grad_() for tensor in (query_BLHE, key_BLKE, value_BLKE)]
        output_BLHE, _ = _attend(leaves[0], leaves[1], leaves[2], begins_BL, window, scale)
        return [gradient.contiguous() for gradient in torch.autograd.grad(output_BLHE, leaves, grad_output_BLHE)]


def _empty_logsumexp(query_BLHE: Tensor) -> Tensor:
    rows, length, heads, _ = query_BLHE.shape
    return query_BLHE.new_empty(heads, rows * length, dtype=torch.float32)


def _fake_attend(query_BLHE: Tensor, *_: Any) -> tuple[Tensor, Tensor]:
    return query_BLHE.new_empty(query_BLHE.shape), _empty_logsumexp(query_BLHE)


def _fake_gradients(tensors: list[Tensor], *_: Any) -> list[Tensor]:
    return [tensor.new_empty(tensor.shape) for tensor in tensors[1:4]]


def _save_for_backward(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:
    *tensors, begins_BL, ctx.window, ctx.scale = inputs
    ctx.save_for_backward(*tensors, *output, begins_BL)


def _backward(ctx: Any, grad_output_BLHE: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
    *tensors, begins_BL = ctx.saved_tensors
    gradients = _opaque_gradients([grad_output_BLHE, *tensors], begins_BL, ctx.window, ctx.scale)
    return *gradients, None, None, None


# The compiler gets opaque operators with fixed shapes, because the documents differ from step to step.
_opaque_gradients = torch.library.custom_op("tapestry::attend_backward", _gradients, mutates_args=())
_opaque_gradients.register_fake(_fake_gradients)
_opaque_attend = torch.library.custom_op("tapestry::attend", _attend, mutates_args=())
_opaque_attend.register_fake(_fake_attend)
_opaque_attend.register_autograd(_backward, setup_context=_save_for_backward)
