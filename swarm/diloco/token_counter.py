"""Counts the tokens that a model trains on, for loops that do not say so themselves."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn


class TokenCounter:
    """Watches a model's forward passes with gradients, so evaluation, sampling and reference passes do not count.

    Token ids count one each. Other inputs, such as images, count one for each example.
    """

    def __init__(self, model: nn.Module) -> None:
        self._input_name: str = getattr(model, "main_input_name", "input_ids")
        self._at_model = self._at_embedding = 0
        uncompiled: Any = torch.compiler.disable  # or each new count would compile the model again
        self._hooks = [model.register_forward_pre_hook(uncompiled(self._see_model_input), with_kwargs=True)]
        # Trainers with a fused loss bypass the model's own `forward`, but not its embedding.
        embedding = next((module for module in model.modules() if isinstance(module, nn.Embedding)), None)
        if embedding is not None and self._input_name == "input_ids":
            self._hooks.append(embedding.register_forward_pre_hook(uncompiled(self._see_embedding_input)))

    def take(self) -> int:
        """Returns the tokens since the last call."""
        tokens = self._at_model or self._at_embedding
        self._at_model = self._at_embedding = 0
        return tokens

    def close(self) -> None:
        """Removes the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _see_model_input(self, module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        self._at_model += _tokens_in(kwargs.get(self._input_name), *args, *kwargs.values())

    def _see_embedding_input(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self._at_embedding += _tokens_in(*args)


def _tokens_in(*inputs: object) -> int:
    """Counts the first tensor among a pass's inputs."""
    batch = next((each for each in inputs if isinstance(each, Tensor) and each.ndim), None)
    if batch is None or not torch.is_grad_enabled():
        return 0
    return batch.numel() if batch.dtype in (torch.int32, torch.int64) else len(batch)
