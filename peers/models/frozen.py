"""Loads the frozen weights of an adapter run, never in float32, and puts the run's adapter on them."""

from pathlib import Path
from typing import Any

import torch

from peers.models.adapter import add_adapter
from peers.models.attention import attend_without_mask
from peers.models.experts import cast_experts
from peers.models.weights import load_model
from swarm.charter.manifest import Adapter


def load_frozen(folder: Path) -> Any:
    """A folder's model in 16 bits, on the CPU, without an adapter. Raises ModelError."""
    model = load_model(folder, torch.bfloat16)
    attend_without_mask(model)
    cast_experts(model)
    return model


def adapted(folder: Path, adapter: Adapter) -> Any:
    """The model of verified frozen weights, with an adapter that awaits the Shared Base. Raises ModelError."""
    model = load_frozen(folder)
    add_adapter(model, adapter)
    return model
