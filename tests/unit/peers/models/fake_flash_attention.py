"""Implements FlashAttention's two operators on the CPU, so that torch's own `varlen_attn` runs without a GPU.

`varlen_attn` takes the tokens of several documents in one row, and attends only within each document. The
implementation here is the textbook one, with a dense matrix of weights.

Shapes: T tokens, H query heads, K key and value heads, E elements of a head.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.library import _scoped_library

from peers.models.attention_kernels import has_varlen


def _by_query_head(tensor_TKE: Tensor, query_TH: Tensor) -> Tensor:
    """Return the tensor as [H, T, E] in float32, with each head repeated for the query heads that share it."""
    repeats = query_TH.shape[1] // tensor_TKE.shape[1]
    return tensor_TKE.float().repeat_interleave(repeats, dim=1).transpose(0, 1)


def _in_layout_of(like_TKE: Tensor, tensor_HTE: Tensor) -> Tensor:
    """Return the tensor in the shape and dtype of `like_TKE`, summing the query heads that share a head."""
    summed_KTE = tensor_HTE.unflatten(0, (like_TKE.shape[1], -1)).sum(1)
    return summed_KTE.transpose(0, 1).to(like_TKE.dtype).contiguous()


class _FakeKernels:
    """The two operators. Their positional arguments are those of aten's, of which some are unused here."""

    def __init__(self, fault: str) -> None:
        self._fault = fault
        self.passes: list[str] = []

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *arguments: Any, **options: Any) -> tuple[Tensor, ...]:
        self.passes.append("forward")
        borders, _, max_length = arguments[:3]
        with torch.autocast("cpu", enabled=False):
            output_HTE = self._weights(query, key, borders, max_length, options) @ _by_query_head(value, query)

        log_sum_exp_HT = torch.zeros(query.shape[1], len(query))
        unused_results = [torch.empty(0) for _ in range(3)]
        return _in_layout_of(query, output_HTE), log_sum_exp_HT, *unused_results

    def backward(
        self, output_grad: Tensor, query: Tensor, key: Tensor, value: Tensor, *arguments: Any, **options: Any
    ) -> tuple[Tensor, ...]:
        self.passes.append("backward")
        output, log_sum_exp_HT, borders, _, max_length, _, _, is_causal = arguments[:8]
        assert output.shape == query.shape
        assert log_sum_exp_HT.shape == (query.shape[1], len(query))
        assert is_causal == (options["window_size_left"] < 0)

        weights_HTT = self._weights(query, key, borders, max_length, options)
        output_grad_HTE = _by_query_head(output_grad, query)
        weights_grad_HTT = output_grad_HTE @ _by_query_head(value, query).mT
        mean_grad_HT1 = (weights_HTT * weights_grad_HTT).sum(2, keepdim=True)
        scores_grad_HTT = weights_HTT * (weights_grad_HTT - mean_grad_HT1) * options["scale"]

        query_grad = scores_grad_HTT @ _by_query_head(key, query)
        key_grad = scores_grad_HTT.mT @ _by_query_head(query, query)
        value_grad = weights_HTT.mT @ output_grad_HTE
        if self._fault == "gradient":
            key_grad *= torch.nan
        return _in_layout_of(query, query_grad), _in_layout_of(key, key_grad), _in_layout_of(value, value_grad)

    def _weights(self, query: Tensor, key: Tensor, borders: Tensor, max_length: int, options: dict[str, Any]) -> Tensor:
        """Return the attention weights [H, T, T]. `borders` are the offsets at which the documents begin and end."""
        # The real kernel demands all of this.
        assert query.dtype == key.dtype
        assert query.dtype != torch.float32
        assert borders.dtype == torch.int32
        assert borders.diff().max() <= max_length
        assert options["window_size_right"] == 0

        positions_T = torch.arange(len(query))
        distance_TT = positions_T[:, None] - positions_T
        window = options["window_size_left"] if options["window_size_left"] >= 0 else len(query)
        if self._fault == "window":
            window += 1
        is_visible_TT = (distance_TT >= 0) & (distance_TT <= window)
        if self._fault != "documents":
            document_T = torch.bucketize(positions_T, borders, right=True)
            is_visible_TT &= document_T[:, None] == document_T

        scale = query.shape[2] ** -0.5 if self._fault == "scale" else options["scale"]
        scores_HTT = _by_query_head(query, query) @ _by_query_head(key, query).mT * scale
        return scores_HTT.masked_fill(~is_visible_TT, -torch.inf).softmax(2)


@contextmanager
def fake_flash_attention(fault: str = "") -> Generator[list[str]]:
    """Install the operators, and yield a list to which each call appends "forward" or "backward".

    A `fault` makes them wrong: "documents" attends across documents, "window" looks one token too far back, "scale"
    ignores the requested scale, and "gradient" gives the keys NaNs.
    """
    kernels = _FakeKernels(fault)
    has_varlen.cache_clear()
    try:
        with _scoped_library("aten", "IMPL") as library:
            library.impl("_flash_attention_forward", kernels.forward, "CPU")
            library.impl("_flash_attention_backward", kernels.backward, "CPU")
            yield kernels.passes
    finally:
        has_varlen.cache_clear()
