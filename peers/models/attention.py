"""Gives models of `transformers` a causal attention inside packed documents that needs no mask of L x L values.

`transformers` asks one function for a mask, and hands the answer to another in every layer. Our answer only says where
documents begin. With padding or a cache, both functions are those of `sdpa`. The models get text, never images.

    varlen      one call of FlashAttention for all documents, where a trial shows that the device computes it rightly
    by spans    everywhere else: torch's `scaled_dot_product_attention`, document by document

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
"""Kinds of models whose layers hand the mask on unread, and have no soft cap, sinks or bias in their attention."""
_NEED_THE_MASK = ("attention_dropout", "attn_pdrop", "num_kv_shared_layers")
"""Settings that rule a model out. Gemma 4 slices the mask for its layers with shared keys."""
_NAME = "tapestry"
SPAN = 256
"""The most queries under one mask. Shorter documents share a call, so that many of them do not make a step slow."""
_TRIED_BORDERS = [0, 1, 8, 45, 320, 384]
"""Documents of the trial: one token, short ones, and one that is longer than a kernel's tile."""
_TRIED_WINDOW = 4
"""So short that one key more or less shows."""
_TOLERANCE = 0.03
"""Share of a tensor's norm; bf16 alone causes about a tenth of it."""


class _Documents(NamedTuple):
    """Stands in for a mask; see `attend`."""

    begins_BL: Tensor
    window: int


def attend_without_mask(model: Any) -> None:
    """Switches the attention of a `MASKLESS` model, if its settings allow that. Saved configs do not show it."""
    config = model.config.get_text_config()
    if config.model_type in MASKLESS and not any(getattr(config, name, 0) for name in _NEED_THE_MASK):
        model.set_attn_implementation({"" if config is model.config else "text_config": _NAME})


def _mask(**asked: Any) -> _Documents | Tensor | None:
    length = asked["q_length"]
    is_plain = asked["kv_length"] == length and asked.get("attention_mask") is None and not asked.get("use_vmap")
    if not is_plain or "allow_is_bidirectional_skip" in asked:
        return sdpa_mask(**asked)
    window = asked.get("local_size") or 0
    if asked["allow_is_causal_skip"]:  # no borders; compiled layers need the same kind of argument all the same
        begins_BL = (torch.arange(length, device="cpu") == 0).repeat(asked["batch_size"], 1)
    else:
        begins_BL = _begins(asked["mask_function"], asked["batch_size"], length, asked["device"])
    return _Documents(begins_BL, window if window < length else 0)


def _begins(sees: Callable[..., Tensor], rows: int, length: int, device: torch.device) -> Tensor:
    """A document begins at a token that does not see the token before it."""
    rows_B1, places_L = torch.arange(rows, device=device)[:, None], torch.arange(length, device=device)
    goes_on_BL = sees(rows_B1, 0, places_L, (places_L - 1).clamp(min=0)) & (places_L > 0)
    return (~goes_on_BL).expand(rows, length).cpu()  # waits for the device, once in a forward pass


def _attention(
    module: nn.Module, query_BHLE: Tensor, key_BKLE: Tensor, value_BKLE: Tensor, attention_mask: Any, **options: Any
) -> tuple[Tensor, None]:
    if not isinstance(attention_mask, _Documents):
        return sdpa_attention_forward(module, query_BHLE, key_BKLE, value_BKLE, attention_mask, **options)
    size, value_size, dtype = query_BHLE.shape[-1], value_BKLE.shape[-1], product_dtype(query_BHLE)
    query_BLHE, key_BLKE, value_BLKE = (
        _padded(each.transpose(1, 2).to(dtype), max(size, value_size)) for each in (query_BHLE, key_BKLE, value_BKLE)
    )
    output_BLHE = attend(query_BLHE, key_BLKE, value_BLKE, *attention_mask, options.get("scaling") or size**-0.5)
    return output_BLHE[..., :value_size].contiguous(), None


def _padded(heads: Tensor, size: int) -> Tensor:
    """Fused kernels need values of the keys' size. DeepSeek's are shorter."""
    return heads if heads.shape[-1] == size else functional.pad(heads, (0, size - heads.shape[-1]))


AttentionMaskInterface.register(_NAME, _mask)
AttentionInterface.register(_NAME, _attention)


def attend(
    query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, begins_BL: Tensor | None, window: int, scale: float
) -> Tensor:
    """The attention's output [B, L, H, E].

    Args:
        begins_BL: on the CPU, true for the first token of every sequence and document. None: a sequence is a document.
        window: how many tokens a query sees, with its own; 0 for all.
    """
    compute: Any = _opaque_attend if torch.compiler.is_compiling() else _attend
    return compute(query_BLHE, key_BLKE, value_BLKE, begins_BL, window, scale)[0]


def _attend(
    query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, begins_BL: Tensor | None, window: int, scale: float
) -> tuple[Tensor, Tensor]:
    """The output, and the log-sum-exp [H, T] of the scores, which has values only with varlen."""
    rows, length, heads, size = query_BLHE.shape
    borders, total_HT = _borders(begins_BL, rows, length), _empty_total(query_BLHE)
    flat = (each.flatten(0, 1) for each in (query_BLHE, key_BLKE, value_BLKE))
    if has_varlen(query_BLHE.device, query_BLHE.dtype, heads, key_BLKE.shape[2], size):
        output_THE, total_HT = _varlen(flat, borders, window, scale)
    elif len(borders) == rows + 1 and not window:
        return _sdpa(query_BLHE, key_BLKE, value_BLKE, None, scale).contiguous(), total_HT
    else:
        output_THE = _by_spans(flat, borders, window, scale)
    return output_THE.unflatten(0, (rows, length)).contiguous(), total_HT


def _borders(begins_BL: Tensor | None, rows: int, length: int) -> list[int]:
    if begins_BL is None or is_fake(begins_BL):
        return list(range(0, rows * length + 1, length))
    return [*begins_BL.flatten().nonzero().flatten().tolist(), rows * length]


def _for_flash(tensors: Iterable[Tensor], borders: list[int]) -> list[Any]:
    """The first arguments of both of FlashAttention's passes."""
    dense = [each.contiguous() for each in tensors]
    on_device = torch.tensor(borders, dtype=torch.int32).to(dense[0].device, non_blocking=True)
    longest = max(end - begin for begin, end in pairwise(borders))
    return [*dense, on_device, on_device, longest, longest]


def _varlen(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """Takes queries [T, H, E], keys and values. A window of -1 is torch's word for no limit."""
    first, total = _for_flash(inputs, borders), AuxRequest(lse=True)
    return varlen_attn(*first, return_aux=total, scale=scale, window_size=(window - 1, 0), enable_gqa=True)


def _varlen_gradients(tensors: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """The kernel behind autograd's pass. Takes the output's gradient, and the inputs and outputs of `_varlen`."""
    first, kernel = _for_flash(tensors, borders), cast("Any", torch.ops.aten._flash_attention_backward)
    no_dropout = first[0].new_zeros(2, dtype=torch.uint64), first[0].new_empty(0, dtype=torch.float32)
    return kernel(*first, 0.0, not window, *no_dropout, scale=scale, window_size_left=window - 1, window_size_right=0)


def _by_spans(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Tensor:
    spans = list(_spans(borders))
    lengths = [span[-1] - span[0] for span in spans]
    # One split, since the gradient of every single slice would be as large as the whole.
    pieces = zip(spans, *(each[None].split(lengths, 1) for each in inputs), strict=True)
    outputs: list[Tensor] = []
    for span, query, key, value in pieces:
        if len(span) == 2 and not 0 < window < query.shape[1]:
            outputs.append(_sdpa(query, key, value, None, scale))
            continue
        first_n = _first_keys(span, window).to(query.device, non_blocking=True)
        places_n = torch.arange(len(first_n), device=query.device)
        for begin in range(0, len(first_n), SPAN):
            queries, keys = slice(begin, begin + SPAN), slice(max(0, begin - window), begin + SPAN)
            sees = (first_n[queries, None] <= places_n[keys]) & (places_n[keys] <= places_n[queries, None])
            outputs.append(_sdpa(query[:, queries], key[:, keys], value[:, keys], sees, scale))
    return torch.cat(outputs, 1)[0]


def _spans(borders: list[int]) -> Iterator[list[int]]:
    """The borders of one long document at a time, or of short ones with at most `SPAN` tokens together."""
    span = borders[:2]
    for border in borders[2:]:
        if border - span[0] > SPAN:
            yield span
            span = span[-1:]
        span.append(border)
    yield span


def _first_keys(borders: list[int], window: int) -> Tensor:
    """For each token between these borders the first token that it sees, counted from the first border."""
    first_n = torch.cat([torch.full([end - begin], begin - borders[0]) for begin, end in pairwise(borders)])
    return first_n.maximum(torch.arange(len(first_n)) - window + 1) if window else first_n


def _sdpa(query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, sees: Tensor | None, scale: float) -> Tensor:
    """Causal unless a mask [queries, keys] is given."""
    groups = query_BLHE.shape[2] // key_BLKE.shape[2]
    # Without FlashAttention, as on a T4, `enable_gqa` would leave a GPU only the kernel that holds all scores.
    is_grouped = groups > 1 and query_BLHE.device.type == "cpu"
    if groups > 1 and not is_grouped:
        key_BLKE, value_BLKE = (
            each[:, :, :, None].expand(-1, -1, -1, groups, -1).flatten(2, 3) for each in (key_BLKE, value_BLKE)
        )
    query, key, value = (each.transpose(1, 2) for each in (query_BLHE, key_BLKE, value_BLKE))
    return functional.scaled_dot_product_attention(
        query, key, value, sees, is_causal=sees is None, scale=scale, enable_gqa=is_grouped
    ).transpose(1, 2)


@cache
def has_varlen(device: torch.device, dtype: torch.dtype, heads: int, key_heads: int, size: int) -> bool:
    """Whether `varlen_attn` runs with such heads, and gives the outputs and gradients of attention by spans."""
    if dtype not in (torch.bfloat16, torch.float16):
        return False
    try:
        error = outside_of_modes(lambda: _error_of_varlen(device, dtype, heads, key_heads, size))
    except (RuntimeError, ValueError, TypeError) as refusal:
        if is_out_of_memory(refusal):
            raise
        return False
    if not error <= _TOLERANCE:
        warnings.warn(f"torch's varlen_attn is wrong on {device} by {error:.0%}, and is not used", stacklevel=1)
    return error <= _TOLERANCE


def _error_of_varlen(device: torch.device, dtype: torch.dtype, heads: int, key_heads: int, size: int) -> float:
    random = torch.Generator().manual_seed(0)
    *inputs, of_output = (
        torch.randn(_TRIED_BORDERS[-1], count, size, generator=random).to(device, dtype)
        for count in (heads, key_heads, key_heads, heads)
    )
    errors: list[Tensor] = []
    for window in (0, _TRIED_WINDOW):
        how = _TRIED_BORDERS, window, 0.7 * size**-0.5  # not the default scale
        fast = _varlen(inputs, *how)  # first, so that a refusal costs no memory
        plain = _by_spans(leaves := [each.float().requires_grad_() for each in inputs], *how)
        wanted = plain.detach(), *torch.autograd.grad(plain, leaves, of_output.float())
        found = fast[0], *_varlen_gradients([of_output, *inputs, *fast], *how)
        errors += [(ours - right).norm() / right.norm() for ours, right in zip(found, wanted, strict=True)]
    return float(torch.stack(errors).max())


def _gradients(tensors: list[Tensor], begins_BL: Tensor | None, window: int, scale: float) -> list[Tensor]:
    """Takes the output's gradient, and the tensors that `_attend` took and gave."""
    of_output_BLHE, *inputs, _, total_HT = tensors
    rows, length, heads, size = inputs[0].shape
    if has_varlen(inputs[0].device, inputs[0].dtype, heads, inputs[1].shape[2], size):
        flat = [*(each.flatten(0, 1) for each in tensors[:-1]), total_HT]
        made = _varlen_gradients(flat, _borders(begins_BL, rows, length), window, scale)
        return [each.unflatten(0, (rows, length)).contiguous() for each in made]
    with autograd_in_operator():  # the other kernels share no form for what their backward passes need
        leaves = [each.detach().requires_grad_() for each in inputs]
        output_BLHE, _ = _attend(leaves[0], leaves[1], leaves[2], begins_BL, window, scale)
        return [each.contiguous() for each in torch.autograd.grad(output_BLHE, leaves, of_output_BLHE)]


def _empty_total(query_BLHE: Tensor) -> Tensor:
    return query_BLHE.new_empty(query_BLHE.shape[2], len(query_BLHE) * query_BLHE.shape[1], dtype=torch.float32)


def _empty_output(query_BLHE: Tensor, *_: Any) -> tuple[Tensor, Tensor]:
    return query_BLHE.new_empty(query_BLHE.shape), _empty_total(query_BLHE)


def _empty_gradients(tensors: list[Tensor], *_: Any) -> list[Tensor]:
    return [each.new_empty(each.shape) for each in tensors[1:4]]


def _keep(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:
    *tensors, begins_BL, ctx.window, ctx.scale = inputs
    ctx.save_for_backward(*tensors, *output, begins_BL)


def _backward(ctx: Any, of_output_BLHE: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
    *tensors, begins_BL = ctx.saved_tensors
    return *_opaque_gradients([of_output_BLHE, *tensors], begins_BL, ctx.window, ctx.scale), None, None, None


# The compiler gets opaque operators with fixed shapes: documents differ from step to step.
_opaque_gradients = torch.library.custom_op("tapestry::attend_backward", _gradients, mutates_args=())
_opaque_gradients.register_fake(_empty_gradients)
_opaque_attend = torch.library.custom_op("tapestry::attend", _attend, mutates_args=())
_opaque_attend.register_fake(_empty_output)
_opaque_attend.register_autograd(_backward, setup_context=_keep)
