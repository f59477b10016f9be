"""Counts the tokens that a model trains on, for loops that do not report them, such as Hugging Face's `Trainer`."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn


class TokenCounter:
    """Counts the inputs of a model's forward passes, using hooks.

    Only passes with gradients count, which excludes evaluation, sampling and reference passes. Token ids count one
    each. Other inputs, such as images, count one for each example.
    """

    def __init__(self, model: nn.Module) -> None:
        self._input_name: str = getattr(model, "main_input_name", "input_ids")
        self._model_tokens = 0
        self._embedding_tokens = 0
        uncompiled: Any = torch.compiler.disable  # otherwise, each new count would compile the model again
        self._hooks = [model.register_forward_pre_hook(uncompiled(self._on_model_input), with_kwargs=True)]

        # Trainers with a fused loss bypass the model's own `forward`, but not its embedding.
        embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding)]
        if embeddings and self._input_name == "input_ids":
            self._hooks.append(embeddings[0].register_forward_pre_hook(uncompiled(self._on_embedding_input)))

    def take(self) -> int:
        """Return the number of tokens since the last call."""
        tokens = self._model_tokens if self._model_tokens else self._embedding_tokens
        self._model_tokens = 0
        self._embedding_tokens = 0
        return tokens

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _on_model_input(self, module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        self._model_tokens += _count_tokens(kwargs.get(self._input_name), *args, *kwargs.values())

    def _on_embedding_input(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self._embedding_tokens += _count_tokens(*args)


def _count_tokens(*inputs: object) -> int:
    """Return the tokens or examples in the first of a pass's inputs that is a tensor, but not a scalar."""
    if not torch.is_grad_enabled():
        return 0
    for batch in inputs:
        if isinstance(batch, Tensor) and batch.ndim:
            holds_token_ids = batch.dtype in (torch.int32, torch.int64)
            return batch.numel() if holds_token_ids else len(batch)
    return 0
