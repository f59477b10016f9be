"""Computes a model's loss with transformers alone, for comparison with `tapestry eval`."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

DOCUMENTS = ("The river holds\na naïve 山 stone.", "Old thread weaves über the loom.")


def compute_reference_loss(folder: Path) -> float:
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    rows = [torch.tensor([tokenizer.encode(each)]) for each in DOCUMENTS]
    losses = [model(ids, labels=ids).loss.item() for ids in rows]
    return float(np.average(losses, weights=[ids.numel() - 1 for ids in rows]))
