"""Imitates FlashAttention's two operators on the CPU, so that torch's own `varlen_attn` runs."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.library import _scoped_library

from peers.models.attention_kernels import has_varlen


@contextmanager
def imitated_flash(fault: str = "") -> Generator[list[str]]:
    """Gives the list of the passes that ran. The faults are "documents", "window", "scale" and "gradient"."""
    passes: list[str] = []

    def weights(query: Tensor, key: Tensor, borders: Tensor, longest: int, named: dict[str, Any]) -> Tensor:
        assert query.dtype == key.dtype != torch.float32
        assert borders.dtype == torch.int32
        assert borders.diff().max() <= longest
        assert named["window_size_right"] == 0
        places = torch.arange(len(query))
        documents = torch.bucketize(places, borders, right=True)
        back = places[:, None] - places
        left = named["window_size_left"] if named["window_size_left"] >= 0 else len(query)
        sees = (back >= 0) & (back <= left + (fault == "window"))
        sees &= (documents[:, None] == documents) | (fault == "documents")
        scale = query.shape[2] ** -0.5 if fault == "scale" else named["scale"]
        return (heads(query, query) @ heads(key, query).mT * scale).masked_fill(~sees, -torch.inf).softmax(2)

    def heads(tensor: Tensor, query: Tensor) -> Tensor:
        return tensor.float().repeat_interleave(query.shape[1] // tensor.shape[1], 1).transpose(0, 1)

    def like(tensor: Tensor, of_heads: Tensor) -> Tensor:
        return of_heads.unflatten(0, (tensor.shape[1], -1)).sum(1).transpose(0, 1).to(tensor.dtype).contiguous()

    def forward(query: Tensor, key: Tensor, value: Tensor, *more: Any, **named: Any) -> tuple[Tensor, ...]:
        passes.append("forward")
        with torch.autocast("cpu", enabled=False):
            output = weights(query, key, more[0], more[2], named) @ heads(value, query)
        return like(query, output), torch.zeros(query.shape[1], len(query)), *(torch.empty(0) for _ in range(3))

    def backward(of_output: Tensor, query: Tensor, key: Tensor, value: Tensor, *more: Any, **named: Any) -> Any:
        passes.append("backward")
        assert (more[0].shape, more[1].shape) == (query.shape, (query.shape[1], len(query)))
        assert more[7] == (named["window_size_left"] < 0), "is_causal"
        seen = weights(query, key, more[2], more[4], named)
        of_output = heads(of_output, query)
        of_seen = of_output @ heads(value, query).mT
        of_scores = seen * (of_seen - (seen * of_seen).sum(2, keepdim=True)) * named["scale"]
        of_key = of_scores.mT @ heads(query, query) * (torch.nan if fault == "gradient" else 1)
        return like(query, of_scores @ heads(key, query)), like(key, of_key), like(value, seen.mT @ of_output)

    has_varlen.cache_clear()
    try:
        with _scoped_library("aten", "IMPL") as library:
            library.impl("_flash_attention_forward", forward, "CPU")
            library.impl("_flash_attention_backward", backward, "CPU")
            yield passes
    finally:
        has_varlen.cache_clear()
