"""Computes causal attention inside packed documents, in one of two ways. `attention.py` chooses between them.

    varlen      one call of FlashAttention for all documents, if a trial shows that the device computes it correctly
    by spans    torch's `scaled_dot_product_attention` (SDPA), with a call for each long document or a few short ones

Where SDPA has no fused kernel, as on a Mac, it keeps every score for the backward pass. It is then called for a few
queries at a time, whose scores are computed again in that pass.

A list of *borders* holds each document's first position among the T flattened tokens, followed by T. For example,
documents of 3 and 5 tokens have the borders [0, 3, 8]. A `window` is the number of tokens that a query sees, including
its own, or 0 for all.

Shapes: B sequences of L tokens, T = B x L; H heads of queries and K of keys and values, each of E values.
"""

import warnings
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import pairwise
from typing import Any, cast

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional
from torch.nn.attention import SDPBackend
from torch.nn.attention.varlen import AuxRequest, varlen_attn
from torch.utils.checkpoint import checkpoint

from peers.machine.device import is_out_of_memory
from peers.models.torch_modes import outside_of_modes

SPAN = 256
"""The maximum number of queries under one mask. Shorter documents share a call, so that many do not slow a step."""
_TRIAL_BORDERS = [0, 1, 8, 45, 320, 384]
"""The documents of the trial: a single token, short ones, and one that is longer than a kernel's tile."""
_TRIAL_WINDOW = 4
"""The trial's sliding window, which is so short that one key more or less shows."""
_TOLERANCE = 0.03
"""The error that the trial allows, as a share of a tensor's norm. bf16 alone causes about a tenth of it."""


def _flash_arguments(tensors: Iterable[Tensor], borders: list[int]) -> list[Any]:
    """Return the first arguments of both of FlashAttention's passes. Queries and keys have the same borders."""
    dense = [tensor.contiguous() for tensor in tensors]
    borders_on_device = torch.tensor(borders, dtype=torch.int32).to(dense[0].device, non_blocking=True)
    max_length = max(end - begin for begin, end in pairwise(borders))
    return [*dense, borders_on_device, borders_on_device, max_length, max_length]


def attend_varlen(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """Return FlashAttention's output and log-sum-exp for queries [T, H, E], keys and values."""
    return varlen_attn(
        *_flash_arguments(inputs, borders),
        return_aux=AuxRequest(lse=True),
        scale=scale,
        window_size=(window - 1, 0),  # for torch, -1 means no limit
        enable_gqa=True,
    )


def varlen_gradients(tensors: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Any:
    """Run FlashAttention's backward kernel on the output's gradient, and the inputs and outputs of `attend_varlen`."""
    arguments = _flash_arguments(tensors, borders)
    kernel = cast("Any", torch.ops.aten._flash_attention_backward)
    dropout = 0.0
    is_causal = not window
    unused_rng_state = (arguments[0].new_zeros(2, dtype=torch.uint64), arguments[0].new_empty(0, dtype=torch.float32))
    return kernel(
        *arguments, dropout, is_causal, *unused_rng_state, scale=scale, window_size_left=window - 1, window_size_right=0
    )


def attend_by_spans(inputs: Iterable[Tensor], borders: list[int], window: int, scale: float) -> Tensor:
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
            outputs.append(attend_sdpa(query, key, value, None, scale))
            continue

        outputs += _attend_with_masks(query, key, value, _first_keys(span, window), window, scale)
    return torch.cat(outputs, 1)[0]


def _attend_with_masks(
    query: Tensor, key: Tensor, value: Tensor, first_key_n: Tensor, window: int, scale: float
) -> Iterator[Tensor]:
    """Yield a span's outputs, `SPAN` queries at a time. Each query sees the keys from its `first_key_n` to its own."""
    first_key_n = first_key_n.to(query.device, non_blocking=True)
    positions_n = torch.arange(len(first_key_n), device=query.device)
    for begin in range(0, len(first_key_n), SPAN):
        queries = slice(begin, begin + SPAN)
        keys = slice(max(0, begin - window), begin + SPAN)
        mask = (first_key_n[queries, None] <= positions_n[keys]) & (positions_n[keys] <= positions_n[queries, None])
        yield attend_sdpa(query[:, queries], key[:, keys], value[:, keys], mask, scale)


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


def attend_sdpa(query_BLHE: Tensor, key_BLKE: Tensor, value_BLKE: Tensor, mask: Tensor | None, scale: float) -> Tensor:
    """Run torch's attention, which is causal unless a mask [queries, keys] is given."""
    groups = query_BLHE.shape[2] // key_BLKE.shape[2]
    # Without FlashAttention, as on a T4, `enable_gqa` would leave a GPU only the kernel that holds all scores. So a GPU
    # gets repeated keys and values instead.
    uses_gqa = groups > 1 and query_BLHE.device.type == "cpu"
    if groups > 1 and not uses_gqa:
        key_BLKE = _repeat_heads(key_BLKE, groups)
        value_BLKE = _repeat_heads(value_BLKE, groups)

    query, key, value = (tensor.transpose(1, 2) for tensor in (query_BLHE, key_BLKE, value_BLKE))
    options: dict[str, Any] = {"scale": scale, "enable_gqa": uses_gqa}
    if _has_fused_kernel(query, key, value, mask, options):
        output_BHLE = functional.scaled_dot_product_attention(
            query, key, value, mask, is_causal=mask is None, **options
        )
    elif mask is None:
        output_BHLE = _attend_causally_in_pieces(query, key, value, options)
    else:
        output_BHLE = _recomputed(functional.scaled_dot_product_attention, query, key, value, mask, **options)
    return output_BHLE.transpose(1, 2)


def _has_fused_kernel(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, options: dict[str, Any]) -> bool:
    """Return whether SDPA would compute this call without keeping its scores."""
    if query.is_meta or is_fake(query):  # these stand for a device that has such a kernel
        return True
    if query.is_mps:  # its kernels have no backward pass
        return False
    try:
        backend = cast("Any", torch)._fused_sdp_choice(query, key, value, mask, is_causal=mask is None, **options)
    except NotImplementedError:  # a backend without any kernel to choose
        return False
    return backend != SDPBackend.MATH.value


def _attend_causally_in_pieces(
    query_BHLE: Tensor, key_BKLE: Tensor, value_BKLE: Tensor, options: dict[str, Any]
) -> Tensor:
    """Return causal attention [B, H, L, E], with the scores of only `SPAN` queries in memory at any time."""

    def attend_piece(query_BHnE: Tensor, key: Tensor, value: Tensor) -> Tensor:
        positions = torch.arange(key.shape[2], device=key.device)
        mask = positions <= positions[-query_BHnE.shape[2] :, None]
        return functional.scaled_dot_product_attention(query_BHnE, key, value, mask, **options)

    outputs: list[Tensor] = []
    end = 0
    for query_BHnE in query_BHLE.split(SPAN, 2):
        end += query_BHnE.shape[2]
        outputs.append(_recomputed(attend_piece, query_BHnE, key_BKLE[:, :, :end], value_BKLE[:, :, :end]))
    return torch.cat(outputs, 2)


def _recomputed(compute: Callable[..., Tensor], *tensors: Tensor, **options: Any) -> Tensor:
    """Call a function, keep only its inputs, and call it again in the backward pass."""
    return checkpoint(compute, *tensors, use_reentrant=False, preserve_rng_state=False, **options)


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
        fast = attend_varlen(inputs, _TRIAL_BORDERS, window, scale)  # first, so that a refusal costs no memory
        leaves = [tensor.float().requires_grad_() for tensor in inputs]
        plain = attend_by_spans(leaves, _TRIAL_BORDERS, window, scale)

        expected = (plain.detach(), *torch.autograd.grad(plain, leaves, grad_output.float()))
        actual = (fast[0], *varlen_gradients([grad_output, *inputs, *fast], _TRIAL_BORDERS, window, scale))
        errors += [(value - right).norm() / right.norm() for value, right in zip(actual, expected, strict=True)]
    return float(torch.stack(errors).max())
