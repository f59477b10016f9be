"""Makes the experts of a mixture-of-experts model compute in autocast's precision, like all other layers.

`transformers` multiplies all experts of a layer at once with `grouped_mm`, which autocast does not know. Importing this
module registers an implementation of experts that casts their matrices first.
"""

from typing import Any

import torch
from torch import Tensor, nn
from transformers.integrations.moe import ExpertsInterface, grouped_mm_experts_forward

from peers.models.torch_modes import product_dtype

_EXPERTS_NAME = "tapestry"
_EXPERT_MATRICES = ("gate_up_proj", "up_proj", "down_proj")
_ROW_ALIGNMENT_BYTES = 16
"""`grouped_mm` takes only rows whose size is a multiple of this."""


def cast_experts(model: Any) -> None:
    """Make a model's experts, if it has any, compute in autocast's precision. Saved configs do not show the change."""
    config = model.config.get_text_config()
    # Whenever gradients are needed, "auto" also chooses `grouped_mm`.
    if config._experts_implementation in ("auto", "grouped_mm"):
        config_key = "" if config is model.config else "text_config"
        model.set_experts_implementation({config_key: _EXPERTS_NAME})


class _CastExperts:
    """A proxy for a module of experts that casts its matrices to another type as they are read."""

    def __init__(self, experts: nn.Module, dtype: torch.dtype) -> None:
        self._experts = experts
        self._dtype = dtype

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._experts, name)
        return value.to(self._dtype) if name in _EXPERT_MATRICES else value


def _experts_forward(experts: Any, *arguments: Any, **named: Any) -> Tensor:
    dtype = product_dtype(experts.down_proj)
    is_aligned = all(size * dtype.itemsize % _ROW_ALIGNMENT_BYTES == 0 for size in experts.down_proj.shape[1:])
    module: Any = _CastExperts(experts, dtype) if is_aligned else experts
    return grouped_mm_experts_forward(module, *arguments, **named)


ExpertsInterface.register(_EXPERTS_NAME, _experts_forward)
