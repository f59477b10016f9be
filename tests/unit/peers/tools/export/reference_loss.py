"""Computes a model's loss with transformers alone, for comparison with `tapestry eval`."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

DOCUMENTS = ("The river holds\na naïve 山 stone.", "Old thread weaves über the loom.")


def compute_reference_loss(folder: Path) -> float:
    """Return the mean loss per predicted token of the model in `folder` on `DOCUMENTS`."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    losses: list[float] = []
    predicted_tokens: list[int] = []
    for document in DOCUMENTS:
        ids = torch.tensor([tokenizer.encode(document)])
        losses.append(model(ids, labels=ids).loss.item())
        predicted_tokens.append(ids.numel() - 1)
    return float(np.average(losses, weights=predicted_tokens))
