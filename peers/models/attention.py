"""Gives `transformers` models a causal attention that stays inside packed documents, without a mask of L x L values.

Training text is *packed*: one sequence holds several documents, whose tokens must not attend to each other.

`transformers` asks one registered function for a mask, and hands the result to another one in every layer. Our "mask"
only says where documents begin. With padding or a cache, both functions fall back to those of `sdpa`. The models get
text, never images. There are two ways to compute the attention:

    varlen      one call of FlashAttention for all documents, where a trial shows that the device computes it correctly
    by spans    everywhere else: torch's `scaled_dot_product_attention`, for a long document or a few short ones a call

A list of *borders* holds each document's first position among the T flattened tokens, followed by T. For example,
documents of 3 and 5 tokens have the borders [0, 3, 8].

Shapes: B sequences of L tokens, T = B x L; H heads of queries and K of keys and values, each of E values.
"""

import warnings
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional
from torch.nn.attention.varlen import AuxRequest, varlen_attn
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.masking_utils import AttentionMaskInterface, sdpa_mask
from transformers.modeling_utils import AttentionInterface

from peers.machine.device import is_out_of_memory
from peers.models.torch_modes import autograd_in_operator, outside_of_modes, product_dtype

MASKLESS = frozenset(
    {"llama", "mistral", "mixtral", "qwen2", "qwen3", "qwen3_moe", "olmo2", "olmo3", "olmoe", "apertus", "smollm3"}
    | {"gemma3_text", "gemma4_text", "granite", "phi3", "deepseek_v3", "gpt_neox", "gpt2"}
)
"""The model types whose layers pass the mask on unread, and have no soft cap, sinks or bias in their attention."""
_NEED_THE_MASK = ("attention_dropout", "attn_pdrop", "num_kv_shared_layers")
"""The settings that rule a model out. Gemma 4 slices the mask for its layers with shared keys."""
_NAME = "tapestry"
SPAN = 256
"""The maximum number of queries under one mask. Shorter documents share a call, so that many do not slow a step."""
_TRIAL_BORDERS = [0, 1, 8, 45, 320, 384]
"""The documents of the trial: a single token, short ones, and one that is longer than a kernel's tile."""
_TRIAL_WINDOW = 4
"""The trial's sliding window, which is so short that one key more or less shows."""
_TOLERANCE = 0.03
"""The error that the trial allows, as a share of a tensor's norm. bf16 alone causes about a tenth of it."""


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
    is_plain = request["kv_length"] == length and request.get("attention_mask") is None and not request.get("use_vmap")
    if not is_plain or "allow_is_bidirectional_skip" in request:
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
        output_THE, logsumexp_HT = _varlen(flat_inputs, borders, window, scale)
    elif is_one_document_a_row and not window:
        return _sdpa(query_BLHE, key_BLKE, value_BLKE, None, scale).contiguous(), logsumexp_HT
    else:
        output_THE = _by_spans(flat_inputs, borders, window, scale)
    return output_THE.unflatten(0, (rows, length)).contiguous(), logsumexp_HT


def _borders(begins_BL: Tensor | None, rows: int, length: int) -> list[int]:
    if begins_BL is None or is_fake(begins_BL):
        return list(range(0, rows * length + 1, length))
    return [*begins_BL.flatten().nonzero().flatten().tolist(), rows * length]


def _flash_arguments(tensors: Iterable[Tensor], borders: list[int]) -> list[Any]:
    """Return the first arguments of both of FlashAttention's passes. Queries and keys have the same borders."""
    dense = [tensor.contiguous() for tensor in tensors]
    borders_on_device = torch.tensor(borders, dtype=torch.int32).to(dense[0].device, non_blocking=True)
    max_length = max(end - begin for begin, end in pairwise(borders))
    return [*dense, borders_on_device, borders_on_device, max_length, max_length]


def _varlen(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """Return FlashAttention's output and log-sum-exp for queries [T, H, E], keys and values."""
    return varlen_attn(
        *_flash_arguments(inputs, borders),
        return_aux=AuxRequest(lse=True),
        scale=scale,
        window_size=(window - 1, 0),  # for torch, -1 means no limit
        enable_gqa=True,
    )


def _varlen_gradients(tensors: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """Run FlashAttention's backward kernel on the output's gradient, and the inputs and outputs of `_varlen`."""
    arguments = _flash_arguments(tensors, borders)
    kernel = cast("Any", torch.ops.aten._flash_attention_backward)
    dropout = 0.0
    is_causal = not window
    unused_rng_state = (arguments[0].new_zeros(2, dtype=torch.uint64), arguments[0].new_empty(0, dtype=torch.float32))
    return kernel(
        *arguments, dropout, is_causal, *unused_rng_state, scale=scale, window_size_left=window - 1, window_size_right=0
    )


def _by_spans(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Tensor:
    """Return the output [T, H, E] for flattened queries, keys and values, computed span by span."""
    spans = list(_spans(borders))
    lengths = [span[-1] - span[0] for span in spans]
    # Each input is split once, since the gradient of every single slice would be as large as the whole.
    pieces = zip(spans, *(tensor[None].split(lengths, 1) for tensor in inputs), strict=True)

    outputs: list[Tensor] = []
    for span, query, key, value in pieces:
        is_one_document = len(span) == 2
        is_windowed = 0 < window < query.shape[1]
        if is_one_document and not is_windowed:
            outputs.append(_sdpa(query, key, value, None, scale))
            continue

        first_key_n = _first_keys(span, window).to(query.device, non_blocking=True)
        positions_n = torch.arange(len(first_key_n), device=query.device)
        for begin in range(0, len(first_key_n), SPAN):
            queries = slice(begin, begin + SPAN)
            keys = slice(max(0, begin - window), begin + SPAN)
            mask = (first_key_n[queries, None] <= positions_n[keys]) & (positions_n[keys] <= positions_n[queries, None])
            outputs.append(_sdpa(query[:, queries], key[:, keys], value[:, keys], mask, scale))
    return torch.cat(outputs, 1)[0]


def _spans(borders: list[int]) -> Iterator[list[int]]:
    """Yield the borders of each span, which is one long document, or short ones with at most `SPAN` tokens together."""
    span = borders[:2]
    for border in borders[2:]:
        if border - span[0] > SPAN:
            yield span
            span = span[-1:]
        span.append(border)
    yield span


def _first_keys(borders: list[int], window: int) -> Tensor:
    """Return, for each token between these borders, the first token that it sees, counted from the first border."""
    first_n = torch.cat([torch.full([end - begin], begin - borders[0]) for begin, end in pairwise(borders)])
    if not window:
        return first_n
    return first_n.maximum(torch.arange(len(first_n)) - window + 1)


def _sdpa(query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, mask: Tensor | None, scale: float) -> Tensor:
    """Run torch's attention, which is causal unless a mask [queries, keys] is given."""
    groups = query_BLHE.shape[2] // key_BLKE.shape[2]
    # Without FlashAttention, as on a T4, `enable_gqa` would leave a GPU only the kernel that holds all scores. So a GPU
    # gets repeated keys and values instead.
    uses_gqa = groups > 1 and query_BLHE.device.type == "cpu"
    if groups > 1 and not uses_gqa:
        key_BLKE = _repeat_heads(key_BLKE, groups)
        value_BLKE = _repeat_heads(value_BLKE, groups)

    query, key, value = (tensor.transpose(1, 2) for tensor in (query_BLHE, key_BLKE, value_BLKE))
    output_BHLE = functional.scaled_dot_product_attention(
        query, key, value, mask, is_causal=mask is None, scale=scale, enable_gqa=uses_gqa
    )
    return output_BHLE.transpose(1, 2)


def _repeat_heads(heads_BLKE: Tensor, groups: int) -> Tensor:
    return heads_BLKE[:, :, :, None].expand(-1, -1, -1, groups, -1).flatten(2, 3)


@cache
def has_varlen(device: torch.device, dtype: torch.dtype, heads: int, key_heads: int, size: int) -> bool:
    """Return whether `varlen_attn` runs with such heads, and gives the outputs and gradients of attention by spans."""
    if dtype not in (torch.bfloat16, torch.float16):
        return False
    try:
        error = outside_of_modes(lambda: _measure_varlen_error(device, dtype, heads, key_heads, size))
    except (RuntimeError, ValueError, TypeError) as refusal:
        if is_out_of_memory(refusal):
            raise
        return False

    is_accurate = error <= _TOLERANCE  # false for a NaN
    if not is_accurate:
        warnings.warn(f"torch's varlen_attn is wrong on {device} by {error:.0%}, and is not used", stacklevel=1)
    return is_accurate


def _measure_varlen_error(device: torch.device, dtype: torch.dtype, heads: int, key_heads: int, size: int) -> float:
    """Return the largest relative error of varlen's output and gradients, against attention by spans in float32."""
    generator = torch.Generator().manual_seed(0)
    *inputs, grad_output = (
        torch.randn(_TRIAL_BORDERS[-1], count, size, generator=generator).to(device, dtype)
        for count in (heads, key_heads, key_heads, heads)
    )
    scale = 0.7 * size**-0.5  # not the default, so that a kernel which ignores it fails

    errors: list[Tensor] = []
    for window in (0, _TRIAL_WINDOW):
        fast = _varlen(inputs, _TRIAL_BORDERS, window, scale)  # first, so that a refusal costs no memory
        leaves = [tensor.float().requires_grad_() for tensor in inputs]
        plain = _by_spans(leaves, _TRIAL_BORDERS, window, scale)

        expected = (plain.detach(), *torch.autograd.grad(plain, leaves, grad_output.float()))
        actual = (fast[0], *_varlen_gradients([grad_output, *inputs, *fast], _TRIAL_BORDERS, window, scale))
        errors += [(value - right).norm() / right.norm() for value, right in zip(actual, expected, strict=True)]
    return float(torch.stack(errors).max())


def _gradients(tensors: list[Tensor], begins_BL: Tensor | None, window: int, scale: float) -> list[Tensor]:
    """Return the gradients of queries, keys and values.

    Args:
        tensors: The output's gradient, followed by the three inputs and the two outputs of `_attend`.
    """
    grad_output_BLHE, query_BLHE, key_BLKE, value_BLKE, _, logsumexp_HT = tensors
    rows, length, heads, size = query_BLHE.shape
    if has_varlen(query_BLHE.device, query_BLHE.dtype, heads, key_BLKE.shape[2], size):
        flat = [*(tensor.flatten(0, 1) for tensor in tensors[:-1]), logsumexp_HT]
        gradients = _varlen_gradients(flat, _borders(begins_BL, rows, length), window, scale)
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
